package tepui.flink;

import java.util.UUID;
import org.apache.flink.runtime.leaderelection.LeaderElectionDriver;
import org.apache.flink.runtime.leaderelection.LeaderInformation;
import tepui.client.Json;

/** Leader election with one candidate: the current generation leads until it halts, and publishes its addresses. */
final class LeaderPublisher implements LeaderElectionDriver {
    static final String REGISTER = "leaders";

    private final MetadataStore store;
    private final String key;

    LeaderPublisher(MetadataStore store, JobRun run, LeaderElectionDriver.Listener listener) {
        this.store = store;
        this.key = run.key(REGISTER);
        listener.onGrantLeadership(UUID.randomUUID());
    }

    @Override
    public boolean hasLeadership() {
        return true;
    }

    @Override
    public void publishLeaderInformation(String component, LeaderInformation leader) {
        if (leader.isEmpty()) {
            deleteLeaderInformation(component);
            return;
        }
        store.update(key, leaders -> leaders.with(component,
                Json.object("session", leader.getLeaderSessionID().toString(), "address", leader.getLeaderAddress())));
    }

    @Override
    public void deleteLeaderInformation(String component) {
        store.update(key, leaders -> leaders.with(component, null));
    }

    @Override
    public void close() {}
}
