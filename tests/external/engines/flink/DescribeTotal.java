import org.apache.flink.table.functions.ScalarFunction;

/** A SQL function that reaches the cluster through {@code --jar}. */
public final class DescribeTotal extends ScalarFunction {
    private static final long serialVersionUID = 1;

    public String eval(String name, Long total) {
        return name + "=" + total;
    }
}
