package tepui.flink;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import tepui.client.Check;
import tepui.client.Json;
import tepui.client.LeaseKeeper;
import tepui.client.Masters;
import tepui.client.Registers;

/** Writes of a child JVM to a scripted master: Flink must never continue after one that may not have committed. */
public final class FencedMetadataStoreTest {
    /** In place of a result: the master closes the connection without a response. */
    private static final String LOST = "LOST";

    private FencedMetadataStoreTest() {}

    public static void main(String[] args) {
        if (args.length == 0) {
            Check.runAll(FencedMetadataStoreTest.class);
            return;
        }
        MetadataStore store = new FencedMetadataStore(Registers.fromEnv(Masters.fromEnv()));
        Check.fails("would exceed", () -> store.update("key", value -> value.with("a", "x".repeat(70_000))));
        Thread.currentThread().interrupt();
        Check.equal("{\"b\":1}", store.update("key", value -> value.with("b", 1)).toString());
    }

    static void aWriteSurvivesALostResponseAndAnInterrupt() throws Exception {
        Check.equal(0, write(LOST, "OK"));
    }

    static void aFencedWriteHalts() throws Exception {
        Check.equal(LeaseKeeper.EXIT_CODE, write("FENCED"));
    }

    static void aWriteWithAnUnknownOutcomeHalts() throws Exception {
        Check.equal(LeaseKeeper.EXIT_CODE, write(LOST, "CONFLICT"));
    }

    /** Returns the exit code of a child whose attempts get these results. The last result repeats. */
    private static int write(String... results) throws Exception {
        List<String> script = new ArrayList<>(List.of(results));
        HttpServer master = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        master.createContext("/tepui/v1/masters", exchange -> {
            String report = Json.object("serving", true, "epoch", 1).toString();
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write((report.length() + "\n" + report).getBytes(StandardCharsets.UTF_8));
            exchange.getResponseBody().flush();
        });
        master.createContext("/tepui/v1/operator", exchange -> {
            boolean isWrite = Json.parse(exchange.getRequestBody().readAllBytes()).get("state_cas").exists();
            String result = !isWrite ? "OK" : script.size() > 1 ? script.remove(0) : script.get(0);
            if (!result.equals(LOST)) {
                byte[] body = Json.object("state_get", Json.object("version", 0),
                        "state_cas", Json.object("result", result, "version", 1)).toBytes();
                exchange.sendResponseHeaders(200, body.length);
                exchange.getResponseBody().write(body);
            }
            exchange.close();
        });
        ProcessBuilder builder = new ProcessBuilder(System.getProperty("java.home") + "/bin/java",
                "-cp", System.getProperty("java.class.path"), FencedMetadataStoreTest.class.getName(), "child");
        builder.environment().putAll(Map.of("TEPUI_MASTERS", "127.0.0.1:" + master.getAddress().getPort(),
                "TEPUI_DRIVER_NAME", "job", "TEPUI_DRIVER_GENERATION", "1", "TEPUI_DRIVER_TOKEN", "token",
                "TEPUI_FRAMEWORK_ID", "framework"));
        Process child = builder.inheritIO().start();
        try {
            master.start();
            return child.onExit().get(Check.TIMEOUT.toSeconds(), TimeUnit.SECONDS).exitValue();
        } finally {
            child.destroyForcibly();
            master.stop(0);
        }
    }
}
