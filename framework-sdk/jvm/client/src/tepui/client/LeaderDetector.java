package tepui.client;

import java.io.IOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * Leader discovery: watches {@code /tepui/v1/masters} on every master and follows the highest epoch that is served.
 *
 * <p>A frozen or partitioned leader closes nothing, so its connections are aborted as soon as its successor reports.
 */
final class LeaderDetector implements AutoCloseable {
    private static final Pattern ADDRESS = Pattern.compile("(?:[\\w.-]+|\\[[0-9a-fA-F:.]+\\]):([0-9]{1,5})");
    private static final int MAX_MASTERS = 64;
    /** Three of the stream's heartbeat intervals. */
    private static final long READ_TIMEOUT_MS = 45_000;
    /** Delay before reconnecting to a standby. Without a leader, the usual backoff applies. */
    private static final long STANDBY_RETRY_DELAY_MS = 1_000;
    private static final long MIN_REFRESH_INTERVAL_MS = 2_000;

    private final ClientConfig config;
    private final List<String> configured;
    private final Map<String, Watcher> watchers = new LinkedHashMap<>();
    /** Connections to leaders, each with the epoch for which it was opened. */
    private final Map<HttpConnection, Long> connections = new HashMap<>();
    private Watcher leader;
    private long epoch;
    private long nextRefreshMs;
    private boolean closed;

    LeaderDetector(String addresses, ClientConfig config) {
        this.config = config;
        configured = parseAddresses(addresses);
        synchronized (this) {
            configured.forEach(this::watch);
        }
    }

    static List<String> parseAddresses(String addresses) {
        List<String> parsed = Arrays.stream(addresses.split(","))
                .map(String::trim)
                .filter(address -> !address.isEmpty())
                .collect(Collectors.toList());
        if (parsed.isEmpty() || parsed.size() > MAX_MASTERS || !parsed.stream().allMatch(LeaderDetector::isAddress)) {
            throw new IllegalArgumentException(
                    "invalid masters '" + addresses + "': expected host:port,host:port, such as m1:5050,m2:5050");
        }
        return parsed;
    }

    private static boolean isAddress(String address) {
        Matcher matcher = ADDRESS.matcher(address);
        return matcher.matches() && Integer.parseInt(matcher.group(1)) <= 65_535;
    }

    synchronized List<String> addresses() {
        return new ArrayList<>(watchers.keySet());
    }

    synchronized Optional<String> leader() {
        return Optional.ofNullable(leader).map(watcher -> watcher.address);
    }

    synchronized boolean isClosed() {
        return closed;
    }

    /** Waits for a leader and returns an unused connection to it. */
    synchronized HttpConnection open(long deadlineMs) throws IOException {
        if (!Threads.await(this, deadlineMs, () -> closed || leader != null)) {
            refresh();
            throw new IOException(describeMasters());
        } else if (closed) {
            throw new IOException("the client is closed");
        }
        HttpConnection connection = new HttpConnection(leader.address, config);
        connections.keySet().removeIf(HttpConnection::isClosed);
        connections.put(connection, epoch);
        return connection;
    }

    /** Reopens the streams after a failed call. They can lag long after a partition, while TCP backs off. */
    synchronized void refresh() {
        if (Threads.nowMs() >= nextRefreshMs) {
            nextRefreshMs = Threads.nowMs() + MIN_REFRESH_INTERVAL_MS;
            watchers.values().forEach(Watcher::reconnect);
        }
    }

    synchronized String describeMasters() {
        return watchers.values().stream()
                .map(watcher -> watcher.condition)
                .collect(Collectors.joining("; ", "no leading master found (", ")"));
    }

    @Override
    public synchronized void close() {
        closed = true;
        watchers.values().forEach(watcher -> watcher.thread.interrupt());
        connections.keySet().forEach(connection -> connection.abort("the client is closed"));
        notifyAll();
    }

    private void watch(String address) {
        if (!closed && !watchers.containsKey(address) && watchers.size() < MAX_MASTERS && isAddress(address)) {
            Watcher watcher = new Watcher(address);
            watchers.put(address, watcher);
            watcher.thread.start();
        }
    }

    private synchronized void onReport(Watcher source, Json report) {
        String named = report.get("leader").string("");
        if (!report.get("serving").bool(false)) {
            onNotServing(source, source.address + ": not the leader");
            Watcher target = watchers.get(named);
            if (target == null) {
                watch(named);
            } else if (target != source && target != leader && !named.equals(source.namedLeader)
                    && source.namedLeader != null) {
                // The stream from a newly elected master may be half-open since a reboot or a partition.
                target.reconnect();
            }
        } else if (leader == null || leader == source || report.get("epoch").integer() > epoch) {
            leader = source;
            epoch = report.get("epoch").integer();
            connections.forEach((connection, openedIn) -> {
                if (openedIn < epoch) {
                    connection.abort(source.address + " was elected");
                }
            });
            updateMembers(report.get("masters").list());
            notifyAll();
        }
        source.namedLeader = named;
    }

    private synchronized void onNotServing(Watcher source, String condition) {
        source.condition = condition;
        if (leader == source) {
            leader = null;
        }
    }

    private void updateMembers(List<Json> members) {
        Set<String> wanted = new LinkedHashSet<>(configured);
        wanted.add(leader.address);
        members.forEach(member -> wanted.add(member.string()));
        for (String address : addresses()) {
            if (!wanted.contains(address)) {
                watchers.remove(address).thread.interrupt();
            }
        }
        wanted.forEach(this::watch);
    }

    /** Reads one master's stream until its thread is interrupted. */
    private final class Watcher {
        final String address;
        final Thread thread;
        String condition;
        /** The leader in this master's last report; null before its first one. */
        String namedLeader;
        private final Semaphore wakeUp = new Semaphore(0);
        private volatile HttpConnection stream;

        Watcher(String address) {
            this.address = address;
            this.condition = address + ": no response";
            this.thread = Threads.create("watch-" + address, this::run);
        }

        void reconnect() {
            if (stream != null) {
                stream.abort("no response");
            }
            wakeUp.release();
        }

        private void run() {
            for (int failures = 0; ; failures = Math.min(failures + 1, 10)) {
                try (HttpConnection connection = new HttpConnection(address, config)) {
                    stream = connection;
                    HttpResponse response = connection.send("/tepui/v1/masters", Map.of(), null, READ_TIMEOUT_MS);
                    if (!response.isSuccess()) {
                        throw new IOException(response.readError());
                    }
                    while (true) {
                        onReport(this, response.readRecord());
                        connection.resetTimeout(READ_TIMEOUT_MS);
                        failures = 0;
                    }
                } catch (IOException | IllegalArgumentException e) {
                    onNotServing(this, stream == null ? address + ": " + e : stream.describe(e));
                }
                try {
                    long delayMs = leader().isPresent() ? STANDBY_RETRY_DELAY_MS : Threads.backoffMs(failures);
                    wakeUp.tryAcquire(delayMs, TimeUnit.MILLISECONDS);
                } catch (InterruptedException e) {
                    return;
                }
            }
        }
    }
}
