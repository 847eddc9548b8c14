import java.util.List;
import org.apache.spark.SparkConf;
import org.apache.spark.api.java.JavaSparkContext;

/** Runs a job in each of two successive SparkContexts. The executors need this class from the application's jar. */
public final class SumOfSquares {
    private SumOfSquares() {}

    public static void main(String[] args) {
        for (int last : List.of(3, 4)) {
            try (JavaSparkContext context = new JavaSparkContext(new SparkConf())) {
                int sum = context.parallelize(List.of(1, 2, last), 2).map(n -> n * n).reduce(Integer::sum);
                System.out.println(args[1] + " " + sum);
            }
        }
        System.out.println(System.getenv("SPARK_HOME"));
    }
}
