package tepui.flink;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Collectors;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.HighAvailabilityOptions;
import org.apache.flink.core.fs.Path;
import tepui.client.Json;

/** The file in each sandbox that describes the submission, and the Flink configuration that follows from it. */
final class LaunchPlan {
    private static final String FILE = "tepui-flink.json";

    private LaunchPlan() {}

    static Json read() throws IOException {
        return Json.parse(Files.readAllBytes(Paths.get(FILE)));
    }

    static List<String> toStrings(Json list) {
        return list.list().stream().map(Json::string).collect(Collectors.toList());
    }

    static Map<String, String> toSettings(Json object) {
        Map<String, String> settings = new TreeMap<>();
        object.map().forEach((key, value) -> settings.put(key, value.string()));
        return settings;
    }

    /** Returns the agent's address, which other hosts of the cluster can reach. */
    static String findHost() throws IOException {
        String agent = System.getenv().getOrDefault("LIBPROCESS_IP", "");
        boolean isUnknown = agent.isEmpty() || InetAddress.getByName(agent).isAnyLocalAddress();
        return isUnknown ? InetAddress.getLocalHost().getHostAddress() : agent;
    }

    /** Returns the configuration of the "jobmanager" or a "taskmanager". It names no path in a sandbox. */
    static Configuration configure(Json plan, String process, JobRun run) throws IOException {
        Map<String, String> settings = toSettings(plan.get("settings"));
        settings.putAll(toSettings(plan.get(process, "settings")));
        String host = findHost();
        LaunchPlanner.HOST_KEYS.forEach(key -> settings.putIfAbsent(key, host));
        InternalPorts.addDefaults(settings);
        settings.put("high-availability.type", RegisterHaServicesFactory.class.getName());
        settings.put("high-availability.storageDir", run.haDirectory().toString());
        settings.put("high-availability.cluster-id", run.id);
        settings.put("cluster.id", run.id);
        Configuration configuration = Configuration.fromMap(settings);
        LaunchPlanner.setDefault(configuration, CheckpointingOptions.CHECKPOINTS_DIRECTORY,
                new Path(run.directory, "checkpoints").toString());
        LaunchPlanner.setDefault(configuration, CheckpointingOptions.SAVEPOINT_DIRECTORY,
                new Path(run.directory.getParent(), "savepoints").toString());
        return configuration;
    }

    static JobRun runOf(Configuration configuration) {
        Path directory = new Path(configuration.get(HighAvailabilityOptions.HA_STORAGE_PATH)).getParent();
        return new JobRun(Json.object(
                "id", configuration.get(HighAvailabilityOptions.HA_CLUSTER_ID), "directory", directory.toString()));
    }
}
