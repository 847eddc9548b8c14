package tepui.flink;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.Comparator;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.flink.runtime.heartbeat.HeartbeatServices;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import tepui.client.Allocation;
import tepui.client.Demand;
import tepui.client.DriverEnvironment;
import tepui.client.Framework;
import tepui.client.InverseOffer;
import tepui.client.Json;
import tepui.client.LeaseKeeper;
import tepui.client.Masters;
import tepui.client.Offer;
import tepui.client.Scheduler;
import tepui.client.Task;
import tepui.client.TaskStatus;

/** The JobManager's framework: carries out the decisions of {@link TaskManagerPool}. */
final class TaskManagerScheduler implements Scheduler.Listener {
    private static final Logger LOG = LoggerFactory.getLogger(TaskManagerScheduler.class);
    private static final double REFUSE_SECONDS = 2;
    private static final Duration SHUTDOWN_TIMEOUT = Duration.ofSeconds(10);
    private static final Duration MEMORY_WARNING_TIME = Duration.ofHours(1);
    private static final String DEMAND = "flink-taskmanagers";
    private static final String ENVIRONMENT_PREFIX = "containerized.taskmanager.env.";

    private final DriverEnvironment driver;
    private final Json plan;
    private final JobRecord record;
    private final Warnings warnings;
    private final TaskManagerPool pool;
    private final Scheduler scheduler;
    private final Map<String, Double> resources;
    private final HostAwareHeartbeats heartbeats;
    private final FastFailover fastFailover;
    private boolean isReconciled;
    private boolean isRefreshScheduled;

    TaskManagerScheduler(Masters masters, DriverEnvironment driver, Json plan, JobRecord record, Warnings warnings,
            HeartbeatServices heartbeats) {
        this.driver = driver;
        this.plan = plan;
        this.record = record;
        this.warnings = warnings;
        resources = Map.of(
                "cpus", plan.get("taskmanager", "cpus").number(), "mem", plan.get("taskmanager", "mem_mib").number());
        int target = (int) record.get("task_managers").integer();
        pool = new TaskManagerPool(record.get("first_generation").integer(), driver.generation(), target);

        String user = System.getenv().getOrDefault("TEPUI_FLINK_USER", System.getProperty("user.name"));
        Framework framework = new Framework(driver.name()).user(user).supervised(driver).watchHosts();
        scheduler = new Scheduler(masters, framework, this);
        this.heartbeats = new HostAwareHeartbeats(heartbeats);
        fastFailover = new FastFailover(LeaseKeeper.start(driver), scheduler, record);
    }

    HeartbeatServices heartbeats() {
        return heartbeats;
    }

    FastFailover fastFailover() {
        return fastFailover;
    }

    void start() {
        LOG.info("Keeping {} TaskManagers with {} each", record.get("task_managers"), resources);
        record.set("task_manager_size", Json.object("cpus", resources.get("cpus"), "mem_mib", resources.get("mem")));
        scheduler.start();
    }

    void setWebUiUrl(String url) {
        scheduler.setWebUiUrl(url);
    }

    synchronized void resize(int count) {
        pool.resize(record.state() == JobRecord.State.ACTIVE ? count : 0);
        converge(true);
    }

    synchronized Set<String> listRunning() {
        return pool.listRunning();
    }

    /** Kills all TaskManagers. The masters kill any that remain when the driver ends. */
    void shutDown() {
        resize(0);
        scheduler.awaitTasksGone(SHUTDOWN_TIMEOUT);
    }

    @Override
    public synchronized void reconciled() {
        isReconciled = true;
        converge(true);
    }

    /** Uses the offers that the masters made room for, and spreads the other TaskManagers over the offered agents. */
    @Override
    public synchronized void offers(List<Offer> offers) {
        Map<Offer, List<Task>> launches = new IdentityHashMap<>();
        List<Offer> candidates = new ArrayList<>(offers);
        candidates.removeIf(offer -> !pool.isUsable(offer.agentId(), nowMs()));
        Comparator<Offer> preference = Comparator.comparing((Offer offer) -> offer.demand().isEmpty())
                .thenComparing(offer -> offer.unavailableFrom().isPresent())
                .thenComparingLong(offer -> pool.countOn(offer.agentId()));
        while (pool.needsMore() && !candidates.isEmpty()) {
            Offer offer = Collections.min(candidates, preference);
            Optional<Allocation> allocation = offer.take(resources, 0);
            if (allocation.isEmpty()) {
                candidates.remove(offer);
                continue;
            }
            String id = pool.launch(offer.agentId());
            LOG.info("Launching {} on {}", id, offer.hostname());
            launches.computeIfAbsent(offer, key -> new ArrayList<>()).add(buildTask(id, allocation.get()));
        }
        for (Offer offer : offers) {
            if (launches.containsKey(offer)) {
                scheduler.launch(offer, launches.get(offer), REFUSE_SECONDS);
            } else {
                scheduler.decline(offer, REFUSE_SECONDS);
            }
        }
        converge(false);
    }

    @Override
    public synchronized void update(TaskStatus status) {
        String id = status.taskId();
        LOG.info("{} is {} {}", id, status.state(), status.message());
        boolean isWanted = !status.isGone() && pool.observeLive(id, status.agentId(), status.isRunning(), nowMs());
        if (!isWanted && !status.isTerminal()) {
            scheduler.kill(id);
        }
        if (status.isHostSilent() && fastFailover.isSuitable()) {
            heartbeats.giveUp(id);
        }
        pool.observeCheckpoint(record.findCheckpoint());
        boolean hasFailed =
                !status.isPreempted() && Set.of("TASK_FAILED", "TASK_ERROR", "TASK_FINISHED").contains(status.state());
        boolean isLost = status.isGone() && pool.observeGone(id, hasFailed, nowMs());
        if (isLost && hasFailed) {
            reportFailure(status);
        }
        converge(isLost);
    }

    /** Flink cannot move a task gracefully, so a TaskManager runs until its agent is drained, and is then replaced. */
    @Override
    public void inverseOffers(List<InverseOffer> offers) {
        offers.forEach(scheduler::acceptInverseOffer);
    }

    @Override
    public void error(String message) {
        throw Exit.halt(Exit.RETRY, "the JobManager lost its framework: " + message);
    }

    private void converge(boolean hasNewDemand) {
        if (!isReconciled) {
            return;
        }
        pool.takeSurplus().forEach(scheduler::kill);
        if (!pool.needsMore()) {
            scheduler.suppress();
        } else if (hasNewDemand) {
            scheduler.revive();
        }
        stateDemand();
    }

    private void stateDemand() {
        Set<String> unusable = pool.listUnusable(nowMs());
        scheduler.setDemands(List.of(new Demand(DEMAND, resources, pool.countMissing()).service().excluding(unusable)));

        // On a full cluster, no offer or update marks the end of a backoff.
        if (pool.needsMore() && !unusable.isEmpty() && !isRefreshScheduled) {
            isRefreshScheduled = true;
            CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS, Runnable::run).execute(this::refreshDemand);
        }
    }

    private synchronized void refreshDemand() {
        isRefreshScheduled = false;
        stateDemand();
    }

    private void reportFailure(TaskStatus status) {
        String cause = status.taskId() + ": " + status.message() + "; see `tepui logs --stderr` of that task";
        String agent = "agent " + status.agentId();
        if (status.reason().equals("REASON_CONTAINER_LIMITATION_MEMORY")) {
            cause = warnOfMemory(status.taskId());
        } else if (status.exitCode().orElse(0) == Exit.STORAGE_NOT_SHARED) {
            cause = record.run().describeInvisible(agent);
            warnings.set(Warnings.Topic.STORAGE, cause);
        } else if (status.exitCode().orElse(0) == Exit.CHECKPOINTS_NOT_SHARED) {
            cause = SharingCheck.describeUnsharedCheckpoints(record.get(JobRecord.CHECKPOINT_MARKER).string(), agent);
            warnings.set(Warnings.Topic.STORAGE, cause);
        }

        if (pool.isCrashLooping()) {
            String message = Exit.describe(new IOException("TaskManagers keep failing", new IOException(cause)));
            record.failBeforeRestore(message);
            // Flink is still running, so the cleanup is left to the one generation that follows this exit code.
            throw Exit.fail(Exit.FAILED, message);
        }
    }

    /** The JVM keeps its heap within the limit, and Flink gives most of a larger process size to the heap. */
    private String warnOfMemory(String task) {
        String warning = task + " was killed for exceeding its memory limit of " + resources.get("mem").longValue()
                + " MiB; raise taskmanager.memory.process.size, and with it taskmanager.memory.jvm-overhead.min and "
                + ".max, which cover native memory";
        warnings.set(Warnings.Topic.MEMORY, warning);
        CompletableFuture.delayedExecutor(MEMORY_WARNING_TIME.toSeconds(), TimeUnit.SECONDS)
                .execute(() -> warnings.withdraw(Warnings.Topic.MEMORY, warning));
        return warning;
    }

    private Task buildTask(String id, Allocation allocation) {
        Task task = new Task(id, driver.name() + " TaskManager", allocation)
                .command(LaunchPlan.toStrings(plan.get("taskmanager", "command")))
                .service()
                .movable()
                .demand(DEMAND)
                .uris(driver.uris())
                .secrets(driver.secrets())
                .env(LaunchPlan.toSettings(plan.get("environment")));
        if (plan.get("image").exists()) {
            task.env("TEPUI_FLINK_USER", System.getenv().getOrDefault("TEPUI_FLINK_USER", ""));
            task.dockerImage(plan.get("image", "name").string(), plan.get("image", "always_pull").bool(false));
        }

        LaunchPlan.toSettings(plan.get("settings")).forEach((key, value) -> {
            if (key.startsWith(ENVIRONMENT_PREFIX)) {
                task.env(key.substring(ENVIRONMENT_PREFIX.length()), value);
            }
        });
        String run = Base64.getEncoder().encodeToString(record.run().toJson().toBytes());
        return task.env(driver.taskEnvironment()).env(TaskManagerMain.RUN_VARIABLE, run);
    }

    private static long nowMs() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
    }
}
