import java.nio.file.Path;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.TableEnvironment;

/** The benchmark's job in Flink SQL, on a mini-cluster. Prints the seconds that it took. */
public class FlinkWindows {
    private static final String SETTINGS = """
        parallelism.default=2
        pipeline.object-reuse=true
        table.local-time-zone=UTC
        table.exec.mini-batch.enabled=true
        table.exec.mini-batch.allow-latency=1s
        table.exec.mini-batch.size=100000
        table.optimizer.agg-phase-strategy=TWO_PHASE
        taskmanager.memory.managed.size=1g
        state.backend.type=hashmap
        execution.checkpointing.interval=10s
        execution.checkpointing.min-pause=5s
        execution.checkpointing.dir=file://%s/state
        restart-strategy.type=none
        rest.bind-address=127.0.0.1
        jobmanager.bind-host=127.0.0.1
        taskmanager.bind-host=127.0.0.1""";

    public static void main(String[] arguments) throws Exception {
        var dir = Path.of("").toAbsolutePath();
        var settings = new Configuration();
        SETTINGS.formatted(dir).lines().map(line -> line.split("=", 2)).forEach(s -> settings.setString(s[0], s[1]));
        var tables = TableEnvironment.create(settings);
        var files = "'connector' = 'filesystem', 'format' = 'csv', 'path' = 'file://%s'";
        tables.executeSql("""
            CREATE TABLE events (
                seq BIGINT, k STRING, amount BIGINT, ms BIGINT,
                t AS TO_TIMESTAMP_LTZ(ms, 3), WATERMARK FOR t AS t - INTERVAL '1' DAY
            ) WITH (%s, 'csv.allow-comments' = 'true')""".formatted(files.formatted(arguments[0])));
        tables.executeSql("""
            CREATE TABLE totals (s TIMESTAMP(3), e TIMESTAMP(3), k STRING, n BIGINT, total BIGINT)
            WITH (%s)""".formatted(files.formatted(dir.resolve("out"))));
        var job = tables.executeSql("""
            INSERT INTO totals SELECT window_start, window_end, k, COUNT(*), SUM(amount)
            FROM TABLE(TUMBLE(TABLE events, DESCRIPTOR(t), INTERVAL '1' HOUR))
            GROUP BY window_start, window_end, k""").getJobClient().orElseThrow();
        System.out.println("real " + job.getJobExecutionResult().get().getNetRuntime() / 1000.0);
        System.exit(0);
    }
}
