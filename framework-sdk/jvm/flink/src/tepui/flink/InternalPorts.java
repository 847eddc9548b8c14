package tepui.flink;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.flink.util.NetUtils;

/** Keeps Flink's listeners within the agent's internal ports, which a firewall between agents admits. */
final class InternalPorts {
    /** Flink's value for a port that the kernel chooses. */
    static final String ANY = "0";

    private static final String VARIABLE = "TEPUI_INTERNAL_PORTS";
    /** Each setting that takes a range, followed by the others with which a user chooses the same port. */
    private static final List<List<String>> KEYS = List.of(
            List.of("blob.server.port"),
            List.of("metrics.internal.query-service.port"),
            List.of("rest.bind-port"),
            List.of("taskmanager.rpc.port", "taskmanager.rpc.bind-port"),
            List.of("taskmanager.data.bind-port", "taskmanager.data.port"));

    private InternalPorts() {}

    /** Returns the ports in Flink's notation. Flink tries them in order, so they start at a random one. */
    static String range() {
        String range = System.getenv(VARIABLE);
        if (range == null) {
            return ANY;
        }

        String[] bounds = range.split("-");
        int first = Integer.parseInt(bounds[0]);
        int last = Integer.parseInt(bounds[1]);
        // Flink rejects a range of one port.
        int start = ThreadLocalRandom.current().nextInt(first + 2, last);
        return start + "-" + last + "," + first + "-" + (start - 1);
    }

    /** Sets the ports that the user has not chosen. */
    static void addDefaults(Map<String, String> settings) {
        if (System.getenv(VARIABLE) == null) {
            return;
        }

        for (List<String> keys : KEYS) {
            if (keys.stream().allMatch(key -> settings.getOrDefault(key, ANY).equals(ANY))) {
                settings.put(keys.get(0), range());
            }
        }
    }

    static ServerSocket listen(InetAddress address) throws IOException {
        String range = range();
        ServerSocket listener = NetUtils.createSocketFromPorts(
                NetUtils.getPortRangeFromString(range), port -> new ServerSocket(port, 0, address));
        if (listener == null) {
            throw new IOException("cannot listen on " + address.getHostAddress() + " at any port of " + range
                    + "; check the agent's --internal-ports");
        }
        return listener;
    }
}
