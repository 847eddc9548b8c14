import java.util.concurrent.Executors;
import org.apache.spark.SparkConf;
import org.apache.spark.api.java.JavaSparkContext;

/** Leaves a thread pool open, and then returns or, given any argument, throws. */
public final class OpenThreadPool {
    private OpenThreadPool() {}

    public static void main(String[] args) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, failure) -> System.out.println("own handler"));
        JavaSparkContext context = new JavaSparkContext(new SparkConf());
        Executors.newFixedThreadPool(1).submit(context::version).get();
        if (args.length > 0) {
            throw new IllegalStateException(args[0]);
        }
    }
}
