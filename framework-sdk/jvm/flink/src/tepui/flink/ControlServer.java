package tepui.flink;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.apache.flink.core.fs.Path;
import org.apache.flink.util.concurrent.ExecutorThreadFactory;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import tepui.client.DriverEnvironment;
import tepui.client.Json;
import tepui.client.Masters;

/**
 * Receives {@code tepui flink scale}, {@code savepoint} and {@code stop}, since only the driver can write its
 * registers. A connection carries one JSON request and its response. A request is repeatable, is committed before the
 * response, and must have the token from the job's record. A client that cannot connect sends the same request
 * through the leading master.
 */
final class ControlServer {
    static final int MAX_TASK_MANAGERS = 10_000;

    private static final Logger LOG = LoggerFactory.getLogger(ControlServer.class);
    private static final int MAX_REQUEST_BYTES = 8192;
    private static final int READ_TIMEOUT_MS = 5_000;
    private static final int ACCEPT_DELAY_MS = 10;
    private static final int POLL_DELAY_MS = 250;
    private static final Duration POLL_TIMEOUT = Duration.ofSeconds(15);

    private final JobRecord record;
    private final Application application;
    private final String savepointDirectory;
    private final String token = UUID.randomUUID().toString();

    ControlServer(JobRecord record, Application application, String savepointDirectory) {
        this.record = record;
        this.application = application;
        this.savepointDirectory = savepointDirectory;
    }

    /** Serves until the process exits. */
    void start(String host, Masters masters, DriverEnvironment driver) throws IOException {
        ServerSocket listener = InternalPorts.listen(InetAddress.getByName(host));
        record.set("control", Json.object("host", host, "port", listener.getLocalPort(), "token", token,
                "generation", driver.generation(), "relayed", true));
        Executors.newSingleThreadScheduledExecutor(new ExecutorThreadFactory("tepui-control"))
                .scheduleWithFixedDelay(() -> serve(listener), 0, ACCEPT_DELAY_MS, TimeUnit.MILLISECONDS);
        Executors.newSingleThreadScheduledExecutor(new ExecutorThreadFactory("tepui-relay")).scheduleWithFixedDelay(
                () -> serveRelayed(masters, driver.name()), 0, POLL_DELAY_MS, TimeUnit.MILLISECONDS);
    }

    private void serveRelayed(Masters masters, String name) {
        try {
            for (Json message : poll(masters, name, List.of())) {
                Json response = message.get("read_only").bool(false)
                        ? Json.object("error", "a JobManager takes no read-only requests")
                        : respond(Json.parse(message.get("body").base64()));
                poll(masters, name, List.of(Json.object("id", message.get("id"), "body", response.toBytes())));
            }
        } catch (IOException | RuntimeException e) {
            LOG.debug("Failed to receive requests through the masters: {}", e.getClass().getSimpleName());
        }
    }

    /** Delivers responses. Without any, it waits a few seconds for requests. */
    private static List<Json> poll(Masters masters, String name, List<Json> responses) throws IOException {
        Json arguments = Json.object("name", name, "responses", responses);
        Json call = Json.object("type", "POLL_REQUESTS", "poll_requests", arguments);
        return masters.call("/tepui/v1/operator", call, POLL_TIMEOUT).get("relayed").list();
    }

    private void serve(ServerSocket listener) {
        try (Socket socket = listener.accept()) {
            socket.setSoTimeout(READ_TIMEOUT_MS);
            Json request = Json.parse(socket.getInputStream().readNBytes(MAX_REQUEST_BYTES));
            socket.getOutputStream().write(respond(request).toBytes());
        } catch (IOException | RuntimeException e) {
            LOG.warn("Dropped a control connection: {}", e.getClass().getSimpleName());
        }
    }

    private synchronized Json respond(Json request) {
        try {
            byte[] presented = request.get("token").string("").getBytes(StandardCharsets.UTF_8);
            if (!MessageDigest.isEqual(presented, token.getBytes(StandardCharsets.UTF_8))) {
                throw new IOException("the request has the wrong token");
            }
            if (request.get("stop").exists()) {
                requestStop(request.get("stop"));
            } else if (request.get("savepoint").exists()) {
                requestSavepoint(request.get("savepoint"));
            } else {
                scale(request.get("task_managers").integer());
            }
            return Json.object();
        } catch (IOException | RuntimeException e) {
            return Json.object("error", Exit.describe(e));
        }
    }

    private void scale(long count) throws IOException {
        if (count < 1 || count > MAX_TASK_MANAGERS) {
            throw new IOException("the number of TaskManagers must be between 1 and " + MAX_TASK_MANAGERS);
        }
        application.scale((int) count);
    }

    private void requestSavepoint(Json request) throws IOException {
        Path directory = new Path(request.get("directory").string(savepointDirectory));
        createDirectory(directory);
        application.savepoints().add(request.get("id").string(), directory.toString(), request.get("format").string());
    }

    private static void createDirectory(Path directory) throws IOException {
        if (!directory.getFileSystem().mkdirs(directory)) {
            throw new IOException("failed to create " + directory);
        }
    }

    private void requestStop(Json stop) throws IOException {
        Path directory = new Path(stop.get("directory").string(savepointDirectory));
        Json pending = record.get("stop");
        if (pending.exists()) {
            if (!pending.get("directory").string().equals(directory.toString())
                    || pending.get("drain").bool(false) != stop.get("drain").bool(false)) {
                throw new IOException("the job is already being stopped, with other options");
            }
        } else {
            createDirectory(directory);
            record.set("stop", stop.with("directory", directory.toString()));
        }
    }
}
