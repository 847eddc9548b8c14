package tepui.client;

import java.time.Instant;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.Collectors;

/**
 * A resource offer, from which tasks take their allocations. Not thread-safe.
 *
 * <p>Scalars are counted in thousandths, as the master counts them. Reserved resources are used first, which leaves
 * unreserved ones to other roles. Volumes, dedicated disks, revocable resources and the reservations of service
 * instances are never used.
 */
public final class Offer {
    private static final int MAX_PORT = 65_535;

    private final Json json;
    private final List<Json> resources;
    private long[] remainingMillis;
    private final Set<Integer> takenPorts = new HashSet<>();

    public Offer(Json json) {
        this.json = json;
        resources = json.get("resources").list().stream()
                .filter(resource -> !resource.get("disk").exists() && !resource.get("revocable").exists())
                .filter(resource -> !isOwnedByInstance(resource))
                .sorted(Comparator.comparingInt(resource -> -resource.get("reservations").list().size()))
                .collect(Collectors.toList());
        remainingMillis =
                resources.stream().mapToLong(resource -> toMillis(resource.get("scalar", "value").number(0))).toArray();
    }

    public String id() {
        return json.get("id", "value").string();
    }

    public String agentId() {
        return json.get("agent_id", "value").string();
    }

    public String hostname() {
        return json.get("hostname").string();
    }

    public String role() {
        return json.get("allocation_info", "role").string("*");
    }

    /** Returns the name of the {@link Demand} for which the masters made this offer. Use it for that demand first. */
    public Optional<String> demand() {
        Json name = json.get("tepui_demand");
        return name.exists() ? Optional.of(name.string()) : Optional.empty();
    }

    /** Returns the start of the agent's scheduled maintenance. */
    public Optional<Instant> unavailableFrom() {
        return unavailableFrom(json);
    }

    static Optional<Instant> unavailableFrom(Json offer) {
        Json start = offer.get("unavailability", "start", "nanoseconds");
        return start.exists() ? Optional.of(Instant.EPOCH.plusNanos(start.integer())) : Optional.empty();
    }

    /** Returns the agent's Attribute messages by name. */
    public Map<String, Json> attributes() {
        Map<String, Json> attributes = new LinkedHashMap<>();
        json.get("attributes").list().forEach(attribute -> attributes.put(attribute.get("name").string(), attribute));
        return attributes;
    }

    public Json json() {
        return json;
    }

    /** Returns how much of a scalar resource has not been taken. */
    public double available(String name) {
        return indexesOf(name).stream().mapToLong(index -> remainingMillis[index]).sum() / 1000.0;
    }

    /** Takes scalars and a number of ports, or nothing if they do not all fit. */
    public Optional<Allocation> take(Map<String, Double> scalars, int ports) {
        return take(scalars, ports, List.of());
    }

    /** Takes scalars, a number of arbitrary ports and specific ports, or nothing if they do not all fit. */
    public Optional<Allocation> take(Map<String, Double> scalars, int anyPorts, List<Integer> fixedPorts) {
        if (anyPorts < 0 || Set.copyOf(fixedPorts).size() < fixedPorts.size()) {
            throw new IllegalArgumentException("invalid ports: " + fixedPorts + " and " + anyPorts + " more");
        }
        long[] remaining = remainingMillis.clone();
        List<Json> taken = new ArrayList<>();
        for (Map.Entry<String, Double> scalar : new TreeMap<>(scalars).entrySet()) {
            if (!takeScalar(scalar.getKey(), toMillis(scalar.getValue()), remaining, taken)) {
                return Optional.empty();
            }
        }
        List<Integer> ports = new ArrayList<>(fixedPorts);
        if (!takePorts(ports, fixedPorts.size() + anyPorts, taken)) {
            return Optional.empty();
        }
        remainingMillis = remaining;
        takenPorts.addAll(ports);
        return Optional.of(new Allocation(agentId(), taken, ports));
    }

    private boolean takeScalar(String name, long millis, long[] remaining, List<Json> taken) {
        long missing = millis;
        for (int index : indexesOf(name)) {
            long amount = Math.min(missing, remaining[index]);
            if (amount > 0) {
                remaining[index] -= amount;
                missing -= amount;
                taken.add(resources.get(index).with("scalar", Json.object("value", amount / 1000.0)));
            }
        }
        return missing == 0;
    }

    /** Takes the ports in the list, and extends it with free ones to {@code count}. */
    private boolean takePorts(List<Integer> ports, int count, List<Json> taken) {
        int found = 0;
        for (int index : indexesOf("ports")) {
            List<Json> ranges = new ArrayList<>();
            for (Json range : resources.get(index).get("ranges", "range").list()) {
                double end = Math.min(MAX_PORT, range.get("end").number());
                for (int port = (int) range.get("begin").number(); port <= end && found < count; port++) {
                    boolean isFixed = ports.contains(port);
                    if (takenPorts.contains(port) || (!isFixed && ports.size() == count)) {
                        continue;
                    }
                    if (!isFixed) {
                        ports.add(port);
                    }
                    ranges.add(Json.object("begin", port, "end", port));
                    found++;
                }
            }
            if (!ranges.isEmpty()) {
                taken.add(resources.get(index).with("ranges", Json.object("range", ranges)));
            }
        }
        return found == count;
    }

    private List<Integer> indexesOf(String name) {
        List<Integer> indexes = new ArrayList<>();
        for (int index = 0; index < resources.size(); index++) {
            if (resources.get(index).get("name").string().equals(name)) {
                indexes.add(index);
            }
        }
        return indexes;
    }

    private static boolean isOwnedByInstance(Json resource) {
        List<Json> reservations = new ArrayList<>(resource.get("reservations").list());
        reservations.add(resource.get("reservation"));
        return reservations.stream()
                .flatMap(reservation -> reservation.get("labels", "labels").list().stream())
                .anyMatch(label -> label.get("key").string("").equals("tepui.job_volume"));
    }

    private static long toMillis(double amount) {
        if (!Double.isFinite(amount) || amount < 0) {
            throw new IllegalArgumentException("invalid amount of a resource: " + amount);
        }
        return Math.round(amount * 1000);
    }
}
