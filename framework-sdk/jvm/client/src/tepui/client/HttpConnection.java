package tepui.client;

import java.io.BufferedInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.channels.SocketChannel;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * A connection to a master for one HTTP request.
 *
 * <p>Failover needs two things that Java 11's HTTP clients lack: another thread can abort a request at any stage, and
 * the caller knows whether a failed request may have been sent. Any stage also ends at a timeout or an interrupt.
 */
final class HttpConnection implements AutoCloseable {
    private static final int CONNECT_TIMEOUT_MS = 5_000;
    private static final ScheduledThreadPoolExecutor TIMER =
            new ScheduledThreadPoolExecutor(1, body -> Threads.create("timeouts", body));

    static {
        TIMER.setRemoveOnCancelPolicy(true);
    }

    final String address;
    private final ClientConfig config;
    private final SocketChannel channel;
    private Future<?> timeout;
    private String abortReason;
    private boolean sent;

    HttpConnection(String address, ClientConfig config) throws IOException {
        this.address = address;
        this.config = config;
        this.channel = SocketChannel.open();
    }

    /** Sends a POST, or a GET if the body is null. The timeout includes reading the response's body. */
    HttpResponse send(String path, Map<String, String> headers, Json body, long timeoutMs) throws IOException {
        resetTimeout(timeoutMs);
        int colon = address.lastIndexOf(':');
        InetAddress host = InetAddress.getByName(address.substring(0, colon));
        Socket socket = channel.socket();
        socket.connect(new InetSocketAddress(host, Integer.parseInt(address.substring(colon + 1))), CONNECT_TIMEOUT_MS);
        socket.setTcpNoDelay(true);
        socket = config.secure(socket);

        String content = body == null ? "" : body.toString();
        StringBuilder request = new StringBuilder(body == null ? "GET " : "POST ").append(path).append(" HTTP/1.1\r\n");
        request.append("Host: ").append(address).append("\r\nConnection: close\r\nAccept: application/json\r\n");
        request.append("Tepui-Stream-Options: typed\r\n");
        // Masters of 0.2.0 select the wording by this name.
        request.append("User-Agent: tepui-sdk-jvm\r\n");
        headers.forEach((name, value) -> request.append(name).append(": ").append(value).append("\r\n"));
        if (body != null) {
            request.append("Content-Type: application/json\r\n");
            request.append("Content-Length: ").append(content.length()).append("\r\n");
        }
        request.append("\r\n").append(content);
        sent = true;
        socket.getOutputStream().write(request.toString().getBytes(StandardCharsets.US_ASCII));
        return new HttpResponse(new BufferedInputStream(socket.getInputStream()));
    }

    /** Returns whether any part of the request may have reached the master. */
    boolean wasSent() {
        return sent;
    }

    boolean isClosed() {
        return !channel.isOpen();
    }

    synchronized void resetTimeout(long ms) {
        if (timeout != null) {
            timeout.cancel(false);
        }
        timeout = TIMER.schedule(() -> abort("no response for " + ms + " ms"), ms, TimeUnit.MILLISECONDS);
    }

    synchronized void abort(String reason) {
        if (!isClosed()) {
            abortReason = reason;
        }
        close();
    }

    /** Describes a failure of this connection. */
    synchronized String describe(Exception failure) {
        String message = failure.getMessage() == null ? failure.toString() : failure.getMessage();
        return address + ": " + (abortReason == null ? message : abortReason);
    }

    @Override
    public synchronized void close() {
        if (timeout != null) {
            timeout.cancel(false);
        }
        try {
            channel.close();
        } catch (IOException e) {
            Log.warn("failed to close the connection to " + address, e);
        }
    }
}
