package tepui.flink;

import java.io.IOException;
import java.time.Duration;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.apache.flink.api.common.JobStatus;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.runtime.dispatcher.DispatcherGateway;
import org.apache.flink.runtime.dispatcher.TriggerSavepointMode;
import org.apache.flink.runtime.execution.ExecutionState;
import org.apache.flink.runtime.jobgraph.JobType;
import org.apache.flink.runtime.messages.webmonitor.JobDetails;
import org.apache.flink.util.concurrent.ExecutorThreadFactory;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Carries out the recorded request to stop with a savepoint, as soon as all tasks of the job are running. */
final class JobStopper {
    private static final Logger LOG = LoggerFactory.getLogger(JobStopper.class);
    private static final long POLL_INTERVAL_MS = 500;
    /** A rescale or a lost TaskManager can abort a savepoint. */
    private static final int MAX_ATTEMPTS = 3;
    private static final Duration QUERY_TIMEOUT = Duration.ofMinutes(1);
    /** Flink's checkpoint timeout is the real limit; giving up before it would leave the outcome unknown. */
    private static final Duration SAVEPOINT_TIMEOUT = Duration.ofDays(7);

    private final JobRecord record;
    private final DispatcherGateway dispatcher;
    private int failures;

    JobStopper(JobRecord record, DispatcherGateway dispatcher) {
        this.record = record;
        this.dispatcher = dispatcher;
    }

    void start() {
        Executors.newSingleThreadScheduledExecutor(new ExecutorThreadFactory("tepui-stop"))
                .scheduleWithFixedDelay(this::poll, POLL_INTERVAL_MS, POLL_INTERVAL_MS, TimeUnit.MILLISECONDS);
    }

    /** Halts if a failed stop has a complete savepoint, so that the next generation restores that savepoint. */
    static void haltIfInterrupted(JobRecord record) throws IOException {
        if (record.state() == JobRecord.State.ACTIVE && record.findStopSavepoint() != null) {
            throw Exit.halt(Exit.RETRY, "the job failed while it was stopping; restarting it from its savepoint");
        }
    }

    private void poll() {
        if (!record.get("stop").exists() || record.state() != JobRecord.State.ACTIVE) {
            return;
        }
        try {
            for (JobDetails job : dispatcher.requestMultipleJobDetails(QUERY_TIMEOUT).join().getJobs()) {
                if (job.getStatus() == JobStatus.RUNNING) {
                    stop(job);
                }
            }
        } catch (IOException | RuntimeException e) {
            LOG.warn("Cannot stop the job yet: {}", Exit.describe(e));
        }
    }

    private void stop(JobDetails job) throws IOException {
        if (dispatcher.requestJob(job.getJobId(), QUERY_TIMEOUT).join().getJobType() == JobType.BATCH) {
            record.abandonStop("a batch job has no savepoints; end it with `tepui kill-driver`");
            return;
        }
        int[] tasks = job.getTasksPerState();
        if (tasks[ExecutionState.RUNNING.ordinal()] + tasks[ExecutionState.FINISHED.ordinal()] < job.getNumTasks()) {
            return;
        }
        TriggerSavepointMode mode = record.get("stop", "drain").bool(false)
                ? TriggerSavepointMode.TERMINATE_WITH_SAVEPOINT
                : TriggerSavepointMode.SUSPEND_WITH_SAVEPOINT;
        try {
            dispatcher.stopWithSavepointAndGetLocation(job.getJobId(), record.stopDirectory().toString(),
                    SavepointFormatType.CANONICAL, mode, SAVEPOINT_TIMEOUT).join();
        } catch (CompletionException e) {
            LOG.warn("Failed to stop the job with a savepoint", e);
            haltIfInterrupted(record);
            if (++failures % MAX_ATTEMPTS == 0) {
                record.abandonStop(Exit.describe(e.getCause()));
            }
        }
    }
}
