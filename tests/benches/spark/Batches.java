import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.List;
import org.apache.spark.SparkConf;
import org.apache.spark.api.java.JavaSparkContext;

/**
 * Application of the Spark benchmark: runs batches of one task, and appends the process IDs of the driver and the
 * executor to a file after each. It is in Java because a standalone master cannot supervise a Python driver.
 * Its arguments are the file and the number of batches.
 */
public final class Batches {
    private static final long BATCH_INTERVAL_MS = 100;

    private Batches() {}

    public static void main(String[] args) throws IOException, InterruptedException {
        try (JavaSparkContext context = new JavaSparkContext(new SparkConf())) {
            for (long left = Long.parseLong(args[1]); left > 0; left--) {
                long executor = context.parallelize(List.of(0), 1).map(row -> ProcessHandle.current().pid()).first();
                String line = ProcessHandle.current().pid() + " " + executor + "\n";
                Files.writeString(Path.of(args[0]), line, StandardOpenOption.CREATE, StandardOpenOption.APPEND);
                Thread.sleep(BATCH_INTERVAL_MS);
            }
        }
    }
}
