package tepui.flink;

import java.io.IOException;
import java.util.concurrent.Executor;
import org.apache.flink.api.common.JobID;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.blob.BlobUtils;
import org.apache.flink.runtime.checkpoint.CheckpointRecoveryFactory;
import org.apache.flink.runtime.highavailability.AbstractHaServices;
import org.apache.flink.runtime.highavailability.EmbeddedApplicationResultStore;
import org.apache.flink.runtime.jobgraph.JobType;
import org.apache.flink.runtime.jobmanager.ApplicationStore;
import org.apache.flink.runtime.jobmanager.DefaultExecutionPlanStore;
import org.apache.flink.runtime.jobmanager.ExecutionPlanStore;
import org.apache.flink.runtime.jobmanager.ExecutionPlanStoreUtil;
import org.apache.flink.runtime.jobmanager.NoOpExecutionPlanStoreWatcher;
import org.apache.flink.runtime.jobmanager.StandaloneApplicationStore;
import org.apache.flink.runtime.leaderretrieval.LeaderRetrievalService;
import org.apache.flink.streaming.api.graph.ExecutionPlan;
import org.apache.flink.util.FlinkException;
import tepui.client.Registers;

/**
 * Flink's high-availability services on the driver's registers. The application itself needs no store, because each
 * generation gets it from the driver's specification; {@link JobRecord} keeps its result and does the cleanup.
 */
@SuppressWarnings("try") // The inherited close() throws Exception.
final class RegisterHaServices extends AbstractHaServices implements ExecutionPlanStoreUtil {
    private final MetadataStore store;
    private final JobRun run;
    private final LeaderWatcher watcher;

    RegisterHaServices(Configuration configuration, Executor executor, Registers registers, MetadataStore store,
            JobRun run) throws IOException {
        super(configuration, listener -> new LeaderPublisher(store, run, listener), executor,
                BlobUtils.createBlobStoreFromConfig(configuration), new RegisterJobResults(store, run, executor),
                new EmbeddedApplicationResultStore());
        this.store = store;
        this.run = run;
        this.watcher = new LeaderWatcher(registers, run);
    }

    @Override
    protected LeaderRetrievalService createLeaderRetrievalService(String component) {
        return watcher.createService(component);
    }

    @Override
    protected CheckpointRecoveryFactory createCheckpointRecoveryFactory() {
        return new RegisterCheckpoints(store, run);
    }

    @Override
    protected ExecutionPlanStore createExecutionPlanStore() {
        var plans = new RegisterHandleStore<ExecutionPlan>(store, run, "plans", "jobs");
        return new DefaultExecutionPlanStore<>(plans, NoOpExecutionPlanStoreWatcher.INSTANCE, this) {
            @Override
            public void putExecutionPlan(ExecutionPlan plan) throws Exception {
                // Flink matches recovered jobs by name, and would silently start a renamed one without its state.
                boolean isNew = !plans.exists(jobIDToName(plan.getJobID())).isExisting();
                if (isNew && plan.getJobType() == JobType.STREAMING && run.findCheckpoint(store) != null) {
                    throw new FlinkException("job '" + plan.getName() + "' had another name before the JobManager "
                            + "restarted; give it a constant name, and submit it again to resume it");
                }
                super.putExecutionPlan(plan);
            }
        };
    }

    @Override
    public String jobIDToName(JobID job) {
        return job.toHexString();
    }

    @Override
    public JobID nameToJobID(String name) {
        return JobID.fromHexString(name);
    }

    @Override
    protected ApplicationStore createApplicationStore() {
        return new StandaloneApplicationStore();
    }

    @Override
    protected void internalClose() {
        watcher.close();
    }

    /** Flink would delete the job's jar even if the application has not ended, or this generation is replaced. */
    @Override
    public void cleanupAllData() {}

    @Override
    protected void internalCleanup() {}

    @Override
    protected void internalCleanupJobData(JobID job) {}

    @Override
    protected String getLeaderPathForResourceManager() {
        return "resource-manager";
    }

    @Override
    protected String getLeaderPathForDispatcher() {
        return "dispatcher";
    }

    @Override
    protected String getLeaderPathForJobManager(JobID job) {
        return "job-" + job.toHexString();
    }

    @Override
    protected String getLeaderPathForRestServer() {
        return "rest";
    }
}
