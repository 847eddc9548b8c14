package tepui.flink;

import java.util.List;
import org.apache.flink.api.common.serialization.SimpleStringEncoder;
import org.apache.flink.connector.file.sink.FileSink;
import org.apache.flink.core.fs.Path;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.filesystem.rollingpolicies.OnCheckpointRollingPolicy;
import org.apache.flink.streaming.api.graph.StreamGraph;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import tepui.client.Check;

/** Which jobs may be restored while their earlier tasks could still write. */
public final class ContinuedFilesTest {
    private ContinuedFilesTest() {}

    public static void main(String[] args) {
        Check.runAll(ContinuedFilesTest.class);
    }

    private static boolean continuesFiles(StreamExecutionEnvironment environment) {
        StreamGraph graph = environment.getStreamGraph();
        return ContinuedFiles.mayExist(() -> ApplicationCluster.listFactories(graph));
    }

    private static boolean continuesFiles(FileSink<String> sink) {
        var environment = StreamExecutionEnvironment.createLocalEnvironment();
        environment.fromData("a").sinkTo(sink);
        return continuesFiles(environment);
    }

    private static FileSink.DefaultRowFormatBuilder<String> writeRows(String path) {
        return FileSink.forRowFormat(new Path(path), new SimpleStringEncoder<String>());
    }

    static void theDefaultPolicyContinuesFilesThatOnlyHdfsFences() {
        Check.equal(true, continuesFiles(writeRows("/mnt/out").build()));

        // A graph would need these file systems.
        Check.equal(true, ContinuedFiles.mayExist(() -> List.of(writeRows("s3://bucket/out").build())));
        Check.equal(false, ContinuedFiles.mayExist(() -> List.of(writeRows("hdfs://namenode/out").build())));
    }

    static void aSinkThatRollsAtEachCheckpointContinuesNoFile() {
        var builder = writeRows("/mnt/out").withRollingPolicy(OnCheckpointRollingPolicy.build());
        Check.equal(false, continuesFiles(builder.build()));
    }

    static void aTableOfRowsContinuesFilesUnlessItIsCompacted() {
        for (boolean isCompacted : List.of(false, true)) {
            var environment = StreamExecutionEnvironment.createLocalEnvironment();
            var tables = StreamTableEnvironment.create(environment);
            tables.executeSql("CREATE TABLE output (n INT) WITH ('connector' = 'filesystem', 'path' = '/mnt/out', "
                    + "'format' = 'json', 'auto-compaction' = '" + isCompacted + "')");
            tables.createStatementSet().addInsertSql("INSERT INTO output VALUES (1)").attachAsDataStream();
            Check.equal(!isCompacted, continuesFiles(environment));
        }
    }

    static void whatCannotBeInspectedCountsAsUnsafe() {
        Check.equal(true, ContinuedFiles.mayExist(() -> List.of(new Object())));
        Check.equal(false, ContinuedFiles.mayExist(List::of));
    }
}
