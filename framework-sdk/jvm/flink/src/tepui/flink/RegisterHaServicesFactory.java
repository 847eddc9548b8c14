package tepui.flink;

import java.io.IOException;
import java.util.concurrent.Executor;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.highavailability.HighAvailabilityServices;
import org.apache.flink.runtime.highavailability.HighAvailabilityServicesFactory;
import tepui.client.Masters;
import tepui.client.Registers;

/** The {@code high-availability.type} through which a TaskManager finds its JobManager. */
public final class RegisterHaServicesFactory implements HighAvailabilityServicesFactory {
    @Override
    public HighAvailabilityServices createHAServices(Configuration configuration, Executor executor)
            throws IOException {
        JobRun run = LaunchPlan.runOf(configuration);
        // Otherwise checkpoints would complete on a local disk, and be missing when they are needed.
        if (!run.isVisible()) {
            throw Exit.halt(Exit.STORAGE_NOT_SHARED, run.describeInvisible(LaunchPlan.findHost()));
        }
        Registers registers = Registers.fromEnv(Masters.fromEnv());
        return new RegisterHaServices(configuration, executor, registers, new FencedMetadataStore(registers), run);
    }
}
