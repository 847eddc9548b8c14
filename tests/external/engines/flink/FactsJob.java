import java.io.InputStream;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.v2.DiscardingSink;

/**
 * Test job: writes what its JobManager and a TaskManager see to the files {@code jobmanager} and {@code taskmanager}.
 * Arguments: their directory, and a mode: {@code facts}, {@code one} for a parallelism of 1, or {@code leak}.
 */
public final class FactsJob {
    private FactsJob() {}

    public static void main(String[] args) throws Exception {
        var environment = StreamExecutionEnvironment.getExecutionEnvironment();
        if (args[1].equals("one")) {
            environment.setParallelism(1);
        } else if (args[1].equals("facts")) {
            Files.writeString(Paths.get(args[0], "jobmanager"), describe());
        }

        environment.fromData(1).map(new Reporter(args[0], args[1])).sinkTo(new DiscardingSink<>());
        environment.execute("facts");
    }

    private static String describe() throws Exception {
        try (InputStream resource = ClassLoader.getSystemResourceAsStream("app.conf")) {
            return String.join(" ", new String(resource.readAllBytes(), StandardCharsets.UTF_8),
                    Files.readString(Paths.get("model.tgz/Zürich.txt")), System.getenv("GREETING"),
                    Files.readString(Paths.get(System.getenv("HADOOP_CONF_DIR"), "core-site.xml")),
                    "home:" + Files.isWritable(Paths.get(System.getenv("HOME"))));
        }
    }

    private static final class Reporter extends RichMapFunction<Integer, Integer> {
        private static final long serialVersionUID = 1;

        private final String directory;
        private final String mode;

        Reporter(String directory, String mode) {
            this.directory = directory;
            this.mode = mode;
        }

        @Override
        public Integer map(Integer value) throws Exception {
            List<ByteBuffer> leaked = new ArrayList<>();
            while (mode.equals("leak") && leaked.size() < 32) {
                leaked.add(ByteBuffer.allocateDirect(64 << 20));
            }

            int parallelism = getRuntimeContext().getTaskInfo().getNumberOfParallelSubtasks();
            String facts = mode.equals("facts") ? describe() + " " : "";
            Files.writeString(Paths.get(directory, "taskmanager"), facts + "parallelism:" + parallelism);
            return value;
        }
    }
}
