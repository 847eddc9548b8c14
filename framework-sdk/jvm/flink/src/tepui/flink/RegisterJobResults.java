package tepui.flink;

import java.io.IOException;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Executor;
import org.apache.flink.api.common.JobID;
import org.apache.flink.runtime.highavailability.AbstractThreadsafeJobResultStore;
import org.apache.flink.runtime.highavailability.JobResultEntry;
import org.apache.flink.runtime.jobmaster.JobResult;
import org.apache.flink.runtime.persistence.StateHandleStore;

/**
 * Results of an application's jobs. Flink's own file-based store is not fenced: a replaced JobManager could record that
 * a job failed while its successor runs it.
 *
 * <p>Results stay dirty for later generations, because Flink skips only such jobs when it runs {@code main} again.
 */
final class RegisterJobResults extends AbstractThreadsafeJobResultStore {
    private final RegisterHandleStore<JobResult> results;
    private final Set<JobID> cleaned = new HashSet<>();

    RegisterJobResults(MetadataStore store, JobRun run, Executor executor) {
        super(executor);
        results = new RegisterHandleStore<>(store, run, "results", "jobs");
    }

    @Override
    protected void createDirtyResultInternal(JobResultEntry entry) throws IOException {
        try {
            results.addAndLock(entry.getJobId().toHexString(), entry.getJobResult());
        } catch (StateHandleStore.AlreadyExistException e) {
            throw new IOException(e);
        }
    }

    @Override
    protected void markResultAsCleanInternal(JobID job) {
        cleaned.add(job);
    }

    @Override
    protected boolean hasDirtyJobResultEntryInternal(JobID job) {
        return !cleaned.contains(job) && results.exists(job.toHexString()).isExisting();
    }

    @Override
    protected boolean hasCleanJobResultEntryInternal(JobID job) {
        return cleaned.contains(job);
    }

    @Override
    protected Set<JobResult> getDirtyResultsInternal() throws IOException {
        Set<JobResult> dirty = new HashSet<>();
        for (var entry : results.getAllAndLock()) {
            try {
                dirty.add(entry.f0.retrieveState());
            } catch (ClassNotFoundException e) {
                throw new IOException("failed to read the result of job " + entry.f1, e);
            }
        }
        dirty.removeIf(result -> cleaned.contains(result.getJobId()));
        return dirty;
    }
}
