package tepui.spark;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import org.apache.spark.TaskContext;
import org.apache.spark.api.plugin.DriverPlugin;
import org.apache.spark.api.plugin.ExecutorPlugin;
import org.apache.spark.api.plugin.PluginContext;
import org.apache.spark.api.plugin.SparkPlugin;
import org.apache.spark.util.ThreadUtils;
import org.slf4j.LoggerFactory;
import tepui.client.Json;

/**
 * The Spark plugin through which executors tell {@link CheckpointGuard} whether they see the driver's checkpoint
 * directories. Unlike a Spark job, it reaches every executor and takes no task slot.
 */
public final class CheckpointProbe implements SparkPlugin {
    static final String NAME = "tepui.spark.CheckpointProbe";

    private static final long INTERVAL_SECONDS = 5;
    private static final String QUERY_PROPERTY = "sql.streaming.queryId";
    private static final int MAX_QUERIES = 1000;

    @Override
    public DriverPlugin driverPlugin() {
        return new DriverPlugin() {
            @Override
            public Object receive(Object message) {
                Json report = Json.parse((String) message);
                Map<String, Boolean> visible = new HashMap<>();
                report.get("visible").map().forEach((marker, isVisible) -> visible.put(marker, isVisible.bool(false)));

                String place = report.get("place").string();
                return Json.of(CheckpointGuard.INSTANCE.exchange(place, report.get("host").string(), visible))
                        .toString();
            }
        };
    }

    @Override
    public ExecutorPlugin executorPlugin() {
        return new Prober();
    }

    private static final class Prober implements ExecutorPlugin {
        private final ScheduledExecutorService timer =
                ThreadUtils.newDaemonSingleThreadScheduledExecutor("tepui-probe");
        /** The streaming queries of which this executor has run a task. */
        private final Set<String> probedQueries = new HashSet<>();
        private List<String> markers = List.of();
        private volatile PluginContext context;

        @Override
        public void init(PluginContext pluginContext, Map<String, String> extraConf) {
            context = pluginContext;
            timer.scheduleWithFixedDelay(this::probe, 0, INTERVAL_SECONDS, TimeUnit.SECONDS);
        }

        /** A query can end before the timer's next run, so its first task waits for a probe. */
        @Override
        public void onTaskStart() {
            String query = TaskContext.get().getLocalProperty(QUERY_PROPERTY);
            if (query != null) {
                probeOnce(query);
            }
        }

        @Override
        public void shutdown() {
            timer.shutdownNow();
        }

        private void probeOnce(String query) {
            synchronized (probedQueries) {
                if (probedQueries.size() > MAX_QUERIES) {
                    probedQueries.clear();
                }
                if (probedQueries.add(query)) {
                    probe();
                }
            }
        }

        private synchronized void probe() {
            try {
                List<String> known = markers;
                report();
                if (!markers.equals(known)) {
                    report();
                }
            } catch (Exception error) {
                LoggerFactory.getLogger(Prober.class).debug("Failed to report the checkpoints to the driver", error);
            }
        }

        private void report() throws Exception {
            Map<String, Boolean> visible = new HashMap<>();
            markers.forEach(marker -> visible.put(marker, Files.exists(Path.of(marker))));

            String host = LocalDirectories.findHost();
            String place = host.isEmpty() ? LocalDirectories.describeTask() : "on " + host;
            Object answer = context.ask(Json.object("place", place, "host", host, "visible", visible).toString());
            markers = Json.parse((String) answer).list().stream().map(Json::string).collect(Collectors.toList());
        }
    }
}
