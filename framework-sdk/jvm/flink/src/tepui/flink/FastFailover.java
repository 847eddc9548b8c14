package tepui.flink;

import java.io.IOException;
import java.time.Duration;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import tepui.client.LeaseKeeper;
import tepui.client.Scheduler;

/**
 * Lets the masters replace the JobManager as soon as its host is silent, instead of after its lease.
 *
 * <p>Two JobManagers may then overlap, so checkpoints and restores are fenced. A batch job and a stop with a savepoint
 * commit without either, so they first rule it out for this generation.
 */
final class FastFailover {
    private static final Logger LOG = LoggerFactory.getLogger(FastFailover.class);
    private static final String CONTINUES_FILES = "continues_files";
    /** The default. A longer lease was chosen to outlast outages. */
    private static final long MAX_LEASE_MS = 30_000;
    private static final String FENCED_LABEL = "tepui.fenced";
    private static final String MAX_LEASE_LABEL = "tepui.fenced_max_lease_ms";
    private static final Duration COMMIT_TIMEOUT = Duration.ofMinutes(1);

    private final LeaseKeeper lease;
    private final Scheduler scheduler;
    private final JobRecord record;
    private boolean isRuledOut;

    FastFailover(LeaseKeeper lease, Scheduler scheduler, JobRecord record) {
        this.lease = lease;
        this.scheduler = scheduler;
        this.record = record;
    }

    /** Returns whether the job may be restored while tasks on a silent host could still run. */
    boolean isSuitable() {
        boolean isSharedDirectory = "file".equals(record.run().directory.toUri().getScheme());
        boolean continuesFiles = record.get(CONTINUES_FILES).bool(true);
        return !isSharedDirectory && !continuesFiles && lease.durationMs() > 0 && lease.durationMs() <= MAX_LEASE_MS;
    }

    /** Records what {@link ContinuedFiles} has found. Later generations cannot inspect the job that they recover. */
    void noteContinuedFiles(boolean mayExist) {
        if (mayExist) {
            LOG.info("A file sink may continue files across checkpoints, so the job is not restored early");
        }

        // An earlier job of the application may still be running.
        record.set(CONTINUES_FILES, mayExist || record.get(CONTINUES_FILES).bool(false));
    }

    synchronized void allow() {
        if (isRuledOut || !isSuitable()) {
            return;
        }

        lease.setFenced(true);
        scheduler.setLabel(MAX_LEASE_LABEL, Long.toString(MAX_LEASE_MS));
        scheduler.setLabel(FENCED_LABEL, "true");
    }

    /** Returns once the masters have committed that a successor waits for the lease, and halts if they do not. */
    synchronized void ruleOut() {
        isRuledOut = true;
        scheduler.setLabel(FENCED_LABEL, null);
        try {
            scheduler.awaitLabelsCommitted(COMMIT_TIMEOUT);
        } catch (IOException e) {
            throw Exit.halt(Exit.RETRY, Exit.describe(e));
        }
        lease.setFenced(false);
    }
}
