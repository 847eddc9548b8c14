import java.io.File;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.util.Objects;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.serialization.SimpleStringEncoder;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.source.util.ratelimit.RateLimiterStrategy;
import org.apache.flink.connector.datagen.source.DataGeneratorSource;
import org.apache.flink.connector.file.sink.FileSink;
import org.apache.flink.core.fs.Path;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.filesystem.bucketassigners.BasePathBucketAssigner;
import org.apache.flink.streaming.api.functions.sink.filesystem.rollingpolicies.OnCheckpointRollingPolicy;

/**
 * Test job: generates 0, 1, 2, ... and writes {@code number,sum,parallelism}, where the sum is keyed state over all
 * numbers with the same remainder of 7. Arguments: the output directory and, for a bounded job, the count.
 */
public final class CountJob {
    private CountJob() {}

    public static void main(String[] args) throws Exception {
        String output = args[0];
        // Fail point: a program that prints its usage, or logs an exception, and returns.
        if (new File(output + ".return-early").delete()) {
            return;
        }

        // Fail point: a file that the program reads is missing for a moment.
        if (new File(output + ".throw-in-main").delete()) {
            throw new FileNotFoundException("settings");
        }

        long count = args.length > 1 ? Long.parseLong(args[1]) : Long.MAX_VALUE;
        var environment = StreamExecutionEnvironment.getExecutionEnvironment();
        var numbers = new DataGeneratorSource<Long>(n -> n, count, RateLimiterStrategy.perSecond(50), Types.LONG);
        environment.fromSource(numbers, WatermarkStrategy.noWatermarks(), "numbers")
                .setParallelism(1).setMaxParallelism(1)
                .keyBy(number -> number % 7, Types.LONG)
                .map(new RunningSum(output))
                .sinkTo(FileSink.forRowFormat(new Path(output), new SimpleStringEncoder<String>())
                        .withBucketAssigner(new BasePathBucketAssigner<>())
                        .withRollingPolicy(OnCheckpointRollingPolicy.build())
                        .build());
        String name = new File(output + ".rename").delete() ? "renamed" : "count";
        environment.executeAsync(name).getJobExecutionResult().get();

        // Fail points: a crash between the end of the job and that of the application, and one just before the exit.
        if (new File(output + ".crash-in-main").delete()) {
            Runtime.getRuntime().halt(1);
        }
        if (new File(output + ".crash-on-exit").delete()) {
            Runtime runtime = Runtime.getRuntime();
            runtime.addShutdownHook(new Thread(() -> runtime.halt(1)));
        }
    }

    private static final class RunningSum extends RichMapFunction<Long, String> {
        private static final long serialVersionUID = 1;

        private final String output;
        private transient ValueState<Long> sum;

        RunningSum(String output) {
            this.output = output;
        }

        @Override
        public void open(OpenContext context) {
            sum = getRuntimeContext().getState(new ValueStateDescriptor<>("sum", Types.LONG));
        }

        @Override
        public String map(Long number) throws IOException {
            if (new File(output + ".poison").exists()) {
                throw new IOException("poisoned record");
            }
            sum.update(Objects.requireNonNullElse(sum.value(), 0L) + number);
            return number + "," + sum.value() + "," + getRuntimeContext().getTaskInfo().getNumberOfParallelSubtasks();
        }

        /** Fail point: keeps a stopping job from finishing after its sink has committed. */
        @Override
        public void close() throws InterruptedException {
            if (new File(output + ".hang-in-close").delete()) {
                Thread.sleep(Long.MAX_VALUE);
            }
        }
    }
}
