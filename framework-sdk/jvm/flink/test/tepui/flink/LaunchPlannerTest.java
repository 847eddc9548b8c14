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

    private static List<String> listWarnings(Json plan) {
        return LaunchPlan.toStrings(plan.get("driver", "warnings"));
    }

    static void aChangedLoggingFileCausesAWarning() throws IOException {
        var directory = Files.createTempDirectory("conf");
        try {
            var file = directory.resolve("log4j.properties");
            Json submission = submission().with("conf_dir", directory.toString());
            String stock = "rootLogger.level = INFO\nlogger.netty.level = OFF\nappender.main.type = RollingFile\n";
            Files.writeString(directory.resolve("config.yaml"), "parallelism.default: 1");
            Files.writeString(file, stock);
            Check.equal(List.of(), listWarnings(LaunchPlanner.plan(submission)));

            Files.writeString(file, stock + "logger.orders.level = DEBUG\nappender.syslog.type = Socket\n");
            String warning = listWarnings(LaunchPlanner.plan(submission)).get(0);
            Check.that(warning.contains("does not get appender.syslog.type, logger.orders.level;"), warning);
        } finally {
            FileUtils.deleteDirectory(directory.toFile());
        }
    }

    static void theSettingsOfYarnAreTranslated() {
        Json plan = LaunchPlanner.plan(submission("yarn.application.name", "Orders",
                "yarn.application.queue", "root.etl.nightly", "yarn.application-attempts", "3",
                "yarn.application-attempt-failures-validity-interval", "-1", "yarn.containers.vcores", "4",
                "yarn.appmaster.vcores", "2", "yarn.ship-archives", "a.zip;b.tgz", "containerized.master.env.A", "b"));
        Check.equal(Json.object("name", "Orders", "queue", "root.etl.nightly", "attempts", 3,
                "attempts_window_ms", 0, "always_pull", false, "environment", Json.object("A", "b"),
                "ship_files", List.of(), "ship_archives", List.of("a.zip", "b.tgz"), "hadoop_dirs", List.of(),
                "warnings", List.of()), plan.get("driver"));
        Check.equal(4.0, plan.get("taskmanager", "cpus").number());
        Check.equal(2.0, plan.get("jobmanager", "cpus").number());
    }

    static void aSettingThatIsNotAppliedIsNamedInAWarning() {
        Json submission = submission("yarn.application-attempts", "many",
                "yarn.tags", "a", "kubernetes.secrets", "a:/b", "kubernetes.container.image", "flink:2.3",
                "kubernetes.container.image.pull-policy", "Always");
        Json plan = LaunchPlanner.plan(submission);
        Check.equal(List.of("yarn.application-attempts is ignored, because Tepui cannot apply the value many",
                "kubernetes.secrets is ignored; use --secret NAME,file=PATH",
                "these settings have no effect on Tepui: yarn.tags"), listWarnings(plan));
        Check.equal("flink:2.3", plan.get("driver", "image").string());
        Check.equal(true, plan.get("driver", "always_pull").bool(false));

        Json onYarn = LaunchPlanner.plan(submission.with("target", "yarn-application"));
        Check.equal(false, onYarn.get("driver", "image").exists());
        Check.that(listWarnings(onYarn).toString().contains("kubernetes.container.image,"), onYarn.toString());
    }

    static void aParallelismTurnsOffReactiveModeAndGetsItsTaskManagers() {
        Json submission = submission("taskmanager.numberOfTaskSlots", "2");
        Check.equal("REACTIVE", LaunchPlanner.plan(submission).get("settings", "scheduler-mode").string());
        Check.equal(2L, LaunchPlanner.plan(submission).get("task_managers").integer());
        Json overridden = LaunchPlanner.plan(submission("parallelism.default", "8"));
        Check.that(listWarnings(overridden).toString().contains("overrides the parallelism 8"), overridden.toString());

        Json plan = LaunchPlanner.plan(submission.with("parallelism", 5));
        Check.equal(false, plan.get("settings", "scheduler-mode").exists());
        Check.equal("5", plan.get("settings", "parallelism.default").string());
        Check.equal(3L, plan.get("task_managers").integer());
        Check.fails("needs 3", () -> LaunchPlanner.plan(submission.with("parallelism", 5).with("task_managers", 2)));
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
                    "high-availability.type: zookeeper",
                    "parallelism.default: 1",
                    "kubernetes: {cluster-id: prod, container.image.ref: flink}",
                    "yarn.ship-files: [a, 'b c']",
                    "state.checkpoints.dir: s3://bucket/flink"));
            Json plan = LaunchPlanner.plan(submission("taskmanager.memory.process.size", "3g")
                    .with("conf_dir", directory.toString()).with("storage_dir", null));
            Check.equal(2048L, plan.get("jobmanager", "mem_mib").integer());
            Check.equal(3072L, plan.get("taskmanager", "mem_mib").integer());
            Check.equal(false, plan.get("settings", "jobmanager.rpc.address").exists());
            Check.equal("0", plan.get("settings", "jobmanager.rpc.port").string());
            Check.equal(false, plan.get("settings", "parallelism.default").exists());
            Check.equal(List.of("a", "b c"), LaunchPlan.toStrings(plan.get("driver", "ship_files")));
            Check.equal(List.of("Tepui manages these settings of the configuration file: high-availability.type",
                    "kubernetes.cluster-id of the configuration file is ignored; use --name",
                    "kubernetes.container.image.ref of the configuration file is ignored; use --image"),
                    listWarnings(plan));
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
