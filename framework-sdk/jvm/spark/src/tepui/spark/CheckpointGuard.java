package tepui.spark;

import java.io.IOException;
import java.lang.management.ManagementFactory;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.TimeUnit;
import org.apache.hadoop.fs.FileStatus;
import org.apache.spark.SparkContext;
import org.apache.spark.util.ThreadUtils;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import scala.Option;
import tepui.client.DriverEnvironment;
import tepui.client.FailureReport;
import tepui.client.Masters;
import tepui.client.Register;
import tepui.client.Registers;
import tepui.spark.CheckpointHistory.Directory;
import tepui.spark.CheckpointHistory.Verdict;

/**
 * Reports a stream's checkpoint directory that not all hosts share: the shell around {@link CheckpointHistory}.
 *
 * <p>A driver that lacks its predecessor's checkpoint halts before the stream starts. The first generation already
 * warns if an executor does not see the directory, which {@link CheckpointProbe} finds out.
 */
final class CheckpointGuard {
    /** One for the process, because its successive SparkContexts share the registers. */
    static final CheckpointGuard INSTANCE = new CheckpointGuard();

    private static final Logger LOG = LoggerFactory.getLogger(CheckpointGuard.class);
    private static final String REGISTER = "tepui.spark.checkpoints";
    private static final String ADVICE = "use HDFS, S3 or a mount that all hosts share";
    /** StreamingContext.start adds this listener before it runs anything. */
    private static final String DSTREAM_LISTENER = "org.apache.spark.streaming.ui.StreamingJobProgressListener";
    private static final Duration WRITE_TIMEOUT = Duration.ofSeconds(5);
    private static final int MAX_WATCHED = 64;
    private static final int MAX_NAMED_PLACES = 3;

    /** A directory that this process uses. */
    private static final class Watched {
        String path;
        String place;
        /** A warning that does not depend on the executors, or null. */
        String warning;
        /** Where executors do not see it. */
        final TreeSet<String> blindPlaces = new TreeSet<>();
    }

    private final long generation = DriverEnvironment.fromEnv().map(DriverEnvironment::generation).orElse(0L);
    /** Only the drivers of {@code tepui spark submit} have one, and keep their history in a register. */
    private final Optional<Long> firstGeneration =
            Optional.ofNullable(System.getenv("TEPUI_SPARK_FIRST_GENERATION")).map(Long::valueOf);
    /** By the path of the marker. */
    private final Map<String, Watched> watched = new LinkedHashMap<>();
    /** The paths whose marker existed before the program could delete it. */
    private final Set<String> foundAtStart = new HashSet<>();
    /** Null if the check is off. */
    private volatile SparkContext context;
    private volatile String checkedDStreamDir;
    /** Null until it is loaded. */
    private CheckpointHistory history;
    private boolean isDirty;
    private boolean isPolling;
    private String publishedWarning = "";

    private CheckpointGuard() {}

    synchronized void install(SparkContext newContext) {
        context = newContext.conf().getBoolean("spark.tepui.checkpointCheck", true) ? newContext : null;
        if (context == null) {
            return;
        }

        List<String> extensions = Settings.split(context.conf().get("spark.sql.extensions", ""), ",");
        if (!extensions.contains(QueryCheck.class.getName())) {
            extensions.add(QueryCheck.class.getName());
            context.conf().set("spark.sql.extensions", String.join(",", extensions));
        }
        if (!isPolling) {
            isPolling = true;
            ThreadUtils.newDaemonSingleThreadScheduledExecutor("tepui-checkpoints")
                    .scheduleWithFixedDelay(this::poll, 0, 1, TimeUnit.SECONDS);
        }
    }

    /** Checks the directory of a StreamingContext once it has started. Cheap enough to call for every stage. */
    void checkDStreams() {
        SparkContext current = context;
        Option<String> dir = current == null ? Option.empty() : current.getCheckpointDir();
        if (dir.isEmpty() || dir.get().equals(checkedDStreamDir)) {
            return;
        }

        if (current.listenerBus().listeners().stream()
                .anyMatch(listener -> listener.getClass().getName().equals(DSTREAM_LISTENER))) {
            // The context's directory has a random name, and is inside that of the StreamingContext.
            check(new org.apache.hadoop.fs.Path(dir.get()).getParent().toString());
            checkedDStreamDir = dir.get();
        }
    }

    /** Checks a qualified path that a stream is about to use. Does not return if the checkpoint is lost. */
    void check(String location) {
        if (context == null) {
            return;
        }

        URI uri = new org.apache.hadoop.fs.Path(location).toUri();
        try {
            if ("file".equals(uri.getScheme())) {
                checkLocal(Path.of(uri.getPath()));
            } else if (firstGeneration.isPresent()) {
                checkRemote(uri);
            }
        } catch (IOException | IllegalArgumentException error) {
            LOG.warn("Failed to check the checkpoint directory {}", uri.getPath(), error);
        }
    }

    /** Takes which markers an executor sees, and returns those to look for. An executor in an image has no host. */
    synchronized List<String> exchange(String place, String host, Map<String, Boolean> visible) {
        visible.forEach((marker, isVisible) -> {
            Watched dir = watched.get(marker);
            if (dir == null) {
                return;
            }
            if (isVisible) {
                dir.blindPlaces.remove(place);
                isDirty |= history.addWitness(Path.of(marker).getFileName().toString(), host);
            } else if (!Files.exists(Path.of(marker))) {
                watched.remove(marker);
            } else if (dir.blindPlaces.size() < MAX_NAMED_PLACES) {
                dir.blindPlaces.add(place);
            }
        });

        // A short stream could end before the next poll.
        listWarnings().forEach(this::haltIfJob);
        return List.copyOf(watched.keySet());
    }

    private synchronized void checkLocal(Path dir) throws IOException {
        load();
        Directory found = LocalDirectories.inspect(dir, generation);
        Verdict verdict = judge(found);
        Watched entry = new Watched();
        entry.path = found.path;
        entry.place = found.place;
        entry.warning = findWarning(found, verdict);
        if (entry.warning != null) {
            haltIfJob(entry.warning);
        }
        String marker = LocalDirectories.mark(dir, found.markers);
        watched.putIfAbsent(dir.toRealPath().resolve(marker).toString(), entry);
        if (watched.size() > MAX_WATCHED) {
            watched.remove(watched.keySet().iterator().next());
        }

        history.record(found, marker, verdict);
        isDirty = true;
        store();
    }

    /** Hadoop's configuration decides what a path without a scheme means, and can differ between submissions. */
    private synchronized void checkRemote(URI uri) throws IOException {
        load();
        Directory found = new Directory();
        found.path = uri.getPath();
        found.isRemote = true;
        found.generation = generation;
        found.place = "on " + uri.getScheme() + "://" + (uri.getHost() == null ? "" : uri.getHost());

        // A driver of an earlier release has left no history.
        Path local = Path.of(found.path);
        if (history.findLastGeneration(found.path) < 0 && LocalDirectories.hasOldState(local)) {
            history.record(LocalDirectories.inspect(local, 0), "", Verdict.NEW);
        }
        if (history.hasMoved(found)) {
            org.apache.hadoop.fs.Path pattern = new org.apache.hadoop.fs.Path(uri).suffix("/{offsets,checkpoint-*}");
            FileStatus[] files = pattern.getFileSystem(context.hadoopConfiguration()).globStatus(pattern);
            found.hasState = files != null && Arrays.stream(files).anyMatch(CheckpointGuard::isOldState);
        }

        history.record(found, "", judge(found));
        isDirty = true;
        store();
    }

    /** DStreams can write a first checkpoint before this check. */
    private static boolean isOldState(FileStatus file) {
        return file.isDirectory() || file.getModificationTime() < ManagementFactory.getRuntimeMXBean().getStartTime();
    }

    /** Does not return if the checkpoint is lost. */
    private Verdict judge(Directory found) {
        Verdict verdict = history.judge(found, firstGeneration.orElse(0L));
        if (verdict == Verdict.LOST) {
            history.refuse(found);
            isDirty = true;
            store();
            halt("the checkpoint " + found.path + " is missing " + found.place + "; "
                    + history.describeLastUse(found.path) + ". The stream would lose its state, so it was not started; "
                    + ADVICE + ", and copy the checkpoint there with its hidden files. To start without it, submit "
                    + "the application again once this driver has ended");
        }
        return verdict;
    }

    private String findWarning(Directory found, Verdict verdict) {
        if (found.mount.isEmpty() && !context.conf().get("spark.plugins", "").contains(CheckpointProbe.NAME)) {
            LOG.warn("The checkpoint {} is on a local file system; unless all executors run on this host, and in no "
                    + "image, {}", found.path, ADVICE);
        }

        if (found.host.isEmpty() && generation > 0) {
            return "the driver keeps the checkpoint " + found.path + " " + found.place
                    + ", where a relaunched driver cannot find it; " + ADVICE;
        } else if (verdict == Verdict.ABANDONED) {
            return "the stream started " + found.place + " without the checkpoint " + found.path + " of an earlier "
                    + "submission; " + history.describeLastUse(found.path) + ". Unless you deleted it, " + ADVICE;
        }

        long last = history.findLastGeneration(found.path);
        boolean isRelaunch = last >= firstGeneration.orElse(generation) && last < generation;
        if (verdict == Verdict.DELETED && isRelaunch && !foundAtStart.contains(found.path)) {
            return "the checkpoint " + found.path + " has disappeared since generation " + last
                    + ", so the stream started from nothing. Unless you deleted it, " + ADVICE;
        }
        return null;
    }

    /** An exception could be caught, and shutdown hooks could write a new checkpoint. */
    private static void halt(String reason) {
        System.err.println("error: " + reason);
        FailureReport.publish(reason);
        Runtime.getRuntime().halt(TepuiSchedulerBackend.EXIT_CONFIGURATION);
    }

    private void poll() {
        try {
            load();
            checkDStreams();
            store();
            publishWarning();
        } catch (IOException | RuntimeException error) {
            // An exception that escaped would cancel all later runs.
            LOG.warn("Failed to check the checkpoint directories: {}", error.toString());
        }
    }

    private synchronized void load() throws IOException {
        if (history != null) {
            return;
        }
        if (firstGeneration.isEmpty() || generation == 1) {
            history = new CheckpointHistory();
            return;
        }

        try (Masters masters = Masters.fromEnv()) {
            Register register = Registers.fromEnv(masters).get(REGISTER);
            history = register.exists() ? CheckpointHistory.parse(register.value()) : new CheckpointHistory();
        }
        // The program may delete its own checkpoint before it starts the stream.
        history.listMarkers().forEach((path, marker) -> {
            if (!marker.isEmpty() && Files.exists(Path.of(path, marker))) {
                foundAtStart.add(path);
                isDirty |= history.addWitness(marker, LocalDirectories.findHost());
            }
        });
    }

    /** A failure is retried by the next poll. */
    private synchronized void store() {
        if (!isDirty || firstGeneration.isEmpty()) {
            return;
        }

        try (Masters masters = Masters.fromEnv()) {
            Registers.fromEnv(masters).withTimeout(WRITE_TIMEOUT).put(REGISTER, history.toBytes());
            isDirty = false;
        } catch (IOException error) {
            LOG.warn("Failed to record the checkpoint directories: {}", error.getMessage());
        }
    }

    /** The driver of a job has no registers: it can neither warn, nor will its next run know what is missing. */
    private void haltIfJob(String warning) {
        if (Sandbox.isSubmitted(System.getenv()) && firstGeneration.isEmpty()) {
            halt(warning + ". If each run may start from nothing, set spark.tepui.checkpointCheck=false");
        }
    }

    private void publishWarning() {
        List<String> warnings = listWarnings();
        String others = warnings.size() > 1 ? " (and " + (warnings.size() - 1) + " more in the log)" : "";
        String warning = warnings.isEmpty() ? "" : warnings.get(0) + others;
        if (!warning.isEmpty()) {
            haltIfJob(warning);
        }
        if (!warning.equals(publishedWarning)) {
            warnings.forEach(LOG::warn);
            FailureReport.warn("checkpoints", warning);
            publishedWarning = warning;
        }
    }

    private synchronized List<String> listWarnings() {
        List<String> warnings = new ArrayList<>();
        for (Watched dir : watched.values()) {
            if (dir.warning != null) {
                warnings.add(dir.warning);
            } else if (!dir.blindPlaces.isEmpty()) {
                warnings.add("the checkpoint " + dir.path + " is " + dir.place + ", but an executor "
                        + String.join(" or ", dir.blindPlaces) + " does not see it, so the stream cannot recover "
                        + "elsewhere; " + ADVICE);
            }
        }
        return warnings;
    }
}
