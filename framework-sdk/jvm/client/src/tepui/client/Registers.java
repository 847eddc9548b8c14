package tepui.client;

import java.io.IOException;
import java.time.Duration;
import java.util.Objects;
import java.util.OptionalLong;
import java.util.SortedMap;
import java.util.TreeMap;

/**
 * Client for the fenced registers of one driver. Thread-safe. Calls block, and are retried across leader changes.
 *
 * <p>A write that may have been applied throws {@link UnknownOutcomeException}. After a conflict or any other
 * exception, including {@link FencedException}, it was not applied.
 */
public final class Registers {
    private static final Duration DEFAULT_TIMEOUT = Duration.ofSeconds(60);
    private static final long MAX_HOLD_MS = 30_000;

    private final Masters masters;
    private final String scope;
    /** 0 for a read-only client. */
    private final long generation;
    private final Duration timeout;

    Registers(Masters masters, String scope, long generation, Duration timeout) {
        this.masters = masters;
        this.scope = scope;
        this.generation = generation;
        this.timeout = timeout;
    }

    /** Returns a client for a driver, or a read-only one for a task with {@link DriverEnvironment#taskEnvironment}. */
    public static Registers fromEnv(Masters masters) {
        String scope = DriverEnvironment.require(System.getenv(), DriverEnvironment.NAME);
        long generation = DriverEnvironment.fromEnv().map(DriverEnvironment::generation).orElse(0L);
        return new Registers(masters, scope, generation, DEFAULT_TIMEOUT);
    }

    public static Registers reader(Masters masters, String driverName) {
        return new Registers(masters, driverName, 0, DEFAULT_TIMEOUT);
    }

    /** Returns a client that retries each call for this long instead of a minute. */
    public Registers withTimeout(Duration timeout) {
        return new Registers(masters, scope, generation, timeout);
    }

    /** Reads a register. The read is linearizable. */
    public Register get(String key) throws IOException {
        return new Register(read(Json.call("STATE_GET", "scope", scope, "key", key), 0).get("state_get"));
    }

    /** Returns a register as soon as it has another version, or unchanged after at least {@code maxWait}. */
    public Register await(String key, long knownVersion, Duration maxWait) throws IOException {
        long deadlineMs = Threads.deadlineMs(maxWait);
        while (true) {
            long holdMs = Math.max(1, Math.min(MAX_HOLD_MS, deadlineMs - Threads.nowMs()));
            Json call = Json.call("STATE_WAIT",
                    "scope", scope, "key", key, "known_version", knownVersion, "timeout_ms", holdMs);
            Register register = new Register(read(call, holdMs).get("state_get"));
            if (register.version() != knownVersion || Threads.nowMs() >= deadlineMs) {
                return register;
            }
        }
    }

    /** Returns the version of each register whose key has a prefix. */
    public SortedMap<String, Long> list(String prefix) throws IOException {
        SortedMap<String, Long> versions = new TreeMap<>();
        Json response = read(Json.call("STATE_LIST", "scope", scope, "prefix", prefix), 0);
        for (Json register : response.get("state_list", "registers").list()) {
            versions.put(register.get("key").string(), register.get("version").integer());
        }
        return versions;
    }

    /**
     * Writes a register and returns its new version, or nothing on a conflict. Take the expected version from the last
     * read or write, also to create the register: versions are not consecutive and do not restart after a delete.
     */
    public OptionalLong cas(String key, long expectedVersion, byte[] value) throws IOException {
        return write("STATE_CAS", key, expectedVersion, Objects.requireNonNull(value));
    }

    /** Deletes a register if it exists. Returns false on a conflict. */
    public boolean delete(String key, long expectedVersion) throws IOException {
        return write("STATE_DELETE", key, expectedVersion, null).isPresent();
    }

    /** Writes a register whatever its version, and returns the new one. */
    public long put(String key, byte[] value) throws IOException {
        return overwrite("STATE_CAS", key, Objects.requireNonNull(value));
    }

    /** Deletes a register whatever its version. */
    public void remove(String key) throws IOException {
        overwrite("STATE_DELETE", key, null);
    }

    private long overwrite(String type, String key, byte[] value) throws IOException {
        long deadlineMs = Threads.deadlineMs(timeout);
        do {
            OptionalLong version = write(type, key, get(key).version(), value);
            if (version.isPresent()) {
                return version.getAsLong();
            }
        } while (Threads.nowMs() < deadlineMs);
        throw new IOException("failed to write register " + key + ": other threads keep changing it");
    }

    private OptionalLong write(String type, String key, long expectedVersion, byte[] value) throws IOException {
        if (generation == 0) {
            throw new RejectedException(403, "only driver " + scope + " itself can write register " + key);
        }
        LeaderCall call = new LeaderCall(masters, Masters.OPERATOR_PATH, Json.call(type, "scope", scope, "key", key,
                "expected_version", expectedVersion, "generation", generation, "value", value));
        String unknown = "the outcome of " + type + " on register " + key + " is unknown: ";
        Json outcome;
        try {
            outcome = send(call, 0).get("state_cas");
            if (outcome.get("result").string("").equals("FENCED")) {
                throw new FencedException("generation " + generation + " of driver " + scope + " has been replaced");
            }
        } catch (IOException e) {
            throw call.isUncertain() ? new UnknownOutcomeException(unknown + e.getMessage(), e) : e;
        }
        String result = outcome.get("result").string("no result");
        if (result.equals("OK")) {
            return OptionalLong.of(outcome.get("version").integer());
        } else if (result.equals("CONFLICT") && !call.isUncertain()) {
            return OptionalLong.empty();
        }
        // The masters recognize a retry only of the latest write. A lost attempt may have been applied before that.
        throw new UnknownOutcomeException(unknown + "the last attempt returned " + result);
    }

    private Json read(Json call, long holdMs) throws IOException {
        return send(new LeaderCall(masters, Masters.OPERATOR_PATH, call), holdMs);
    }

    private Json send(LeaderCall call, long holdMs) throws IOException {
        try {
            return call.send(Threads.deadlineMs(timeout) + holdMs, holdMs);
        } catch (RejectedException e) {
            // With authentication, the token of a replaced generation is rejected before the call is examined.
            throw generation > 0 && e.status() == 401 ? new FencedException(e.getMessage()) : e;
        }
    }
}
