package tepui.client;

import java.util.List;

/** The part of an {@link Offer} that one task uses. */
public final class Allocation {
    final String agentId;
    final List<Json> resources;
    private final List<Integer> ports;

    Allocation(String agentId, List<Json> resources, List<Integer> ports) {
        this.agentId = agentId;
        this.resources = List.copyOf(resources);
        this.ports = List.copyOf(ports);
    }

    /** Returns the fixed ports, followed by those that were chosen. */
    public List<Integer> ports() {
        return ports;
    }
}
