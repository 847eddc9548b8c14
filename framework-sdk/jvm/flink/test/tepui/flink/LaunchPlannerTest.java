package tepui.flink;

import java.io.IOException;
import java.nio.file.Files;
import java.util.List;
import org.apache.flink.util.FileUtils;
import tepui.client.Check;
import tepui.client.Json;

/** Settings and JVM options, for homes with and without a configuration file. */
public final class LaunchPlannerTest {
    private LaunchPlannerTest() {}

    public static void main(String[] args) {
        Check.runAll(LaunchPlannerTest.class);
    }

    private static Json submission(Object... settings) {
        return Json.object("name", "job", "storage_dir", "file:///shared", "settings", Json.object(settings));
    }

    static void resourcesAndOptionsFollowFromTheSettings() {
        Json plan = LaunchPlanner.plan(submission("taskmanager.numberOfTaskSlots", "3",
                "jobmanager.memory.heap.size", "256m", "env.java.opts.jobmanager", "-Da='b $c' -Dd"));
        Check.equal(3.0, plan.get("taskmanager", "cpus").number());
        Check.equal(1728L, plan.get("taskmanager", "mem_mib").integer());
        Check.equal(256L + 128 + 256 + 192, plan.get("jobmanager", "mem_mib").integer());
        List<String> command = LaunchPlan.toStrings(plan.get("jobmanager", "command"));
        String opens = "--add-opens=java.base/java.util=ALL-UNNAMED";
        Check.that(command.containsAll(List.of("-Xmx268435456", opens, "-Da=b $c", "-Dd")), command.toString());
    }

    static void aConfigurationFileAppliesExceptForItsAddresses() throws IOException {
        var directory = Files.createTempDirectory("conf");
        try {
            Files.writeString(directory.resolve("config.yaml"), String.join("\n",
                    "jobmanager: {rpc: {address: localhost, port: 6123}, memory.process.size: 2g}",
                    "taskmanager.memory.process.size: 2g",
                    "state.checkpoints.dir: s3://bucket/flink"));
            Json plan = LaunchPlanner.plan(submission("taskmanager.memory.process.size", "3g")
                    .with("conf_dir", directory.toString()).with("storage_dir", null));
            Check.equal(2048L, plan.get("jobmanager", "mem_mib").integer());
            Check.equal(3072L, plan.get("taskmanager", "mem_mib").integer());
            Check.equal(false, plan.get("settings", "jobmanager.rpc.address").exists());
            Check.equal("0", plan.get("settings", "jobmanager.rpc.port").string());
            Check.equal("s3://bucket/flink/job", plan.get("storage_dir").string());
        } finally {
            FileUtils.deleteDirectory(directory.toFile());
        }
    }

    static void invalidSettingsAreRejected() {
        Check.fails("--storage-dir", () -> LaunchPlanner.plan(submission().with("storage_dir", null)));
        Check.fails("memory", () -> LaunchPlanner.plan(submission("taskmanager.memory.process.size", "100m")));
        Check.fails("interval", () -> LaunchPlanner.plan(submission("execution.checkpointing.interval", "soon")));
        Check.fails("closing", () -> LaunchPlanner.plan(submission("env.java.opts.all", "-Da='b")));
    }
}
