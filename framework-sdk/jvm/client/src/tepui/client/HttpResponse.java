package tepui.client;

import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;

/** Parser of an HTTP/1.1 response, whose body is read either whole or as a RecordIO stream. */
final class HttpResponse {
    private static final int MAX_LINE_BYTES = 16 << 10;
    private static final int MAX_HEADERS = 100;
    private static final int MAX_MESSAGE_BYTES = 64 << 20;
    private static final int MAX_REASON_BYTES = 2000;
    private static final int MAX_RETRY_AFTER_SECONDS = 60;

    final int status;
    private final Map<String, String> headers = new HashMap<>();
    private final InputStream body;

    /** Reads the status line and the headers. */
    HttpResponse(InputStream input) throws IOException {
        String[] statusLine = readLine(input).split(" ", 3);
        if (statusLine.length < 2 || !statusLine[0].startsWith("HTTP/1.")) {
            throw new IOException("the response is not HTTP/1.1");
        }
        status = parseNumber(statusLine[1], 10);
        int count = 0;
        for (String line = readLine(input); !line.isEmpty(); line = readLine(input)) {
            String[] parts = line.split(":", 2);
            if (parts.length < 2 || ++count > MAX_HEADERS) {
                throw new IOException("the response has invalid headers");
            }
            headers.put(parts[0].toLowerCase(Locale.ROOT), parts[1].trim());
        }
        if (header("transfer-encoding").equalsIgnoreCase("chunked")) {
            body = new FramedBody(input, true, 0);
        } else if (headers.containsKey("content-length")) {
            body = new FramedBody(input, false, parseNumber(header("content-length"), 10));
        } else {
            body = input;
        }
    }

    /** Returns a header by its lower-case name, or an empty string. */
    String header(String name) {
        return headers.getOrDefault(name, "");
    }

    boolean isSuccess() {
        return status / 100 == 2;
    }

    /** Returns whether the request had no effect and repeating it does not help. */
    boolean isRejection() {
        return (status / 100 == 4 && status != 408 && status != 429) || status == 501 || status == 507;
    }

    /** Returns the delay that a rate-limited client must observe. */
    long retryAfterMs() {
        String seconds = header("retry-after");
        return 1000L * (seconds.matches("[0-9]{1,9}") ? Math.min(Long.parseLong(seconds), MAX_RETRY_AFTER_SECONDS) : 1);
    }

    /** Returns the status and the text of an error response. */
    String readError() throws IOException {
        return ("HTTP " + status + " " + readText(MAX_REASON_BYTES)).trim();
    }

    String readText(int maxBytes) throws IOException {
        return new String(body.readNBytes(maxBytes), StandardCharsets.UTF_8);
    }

    Json readJson() throws IOException {
        byte[] bytes = body.readNBytes(MAX_MESSAGE_BYTES + 1);
        if (bytes.length > MAX_MESSAGE_BYTES) {
            throw new IOException("the response exceeds " + MAX_MESSAGE_BYTES + " bytes");
        }
        return bytes.length == 0 ? Json.object() : decode(bytes);
    }

    /** Reads the next RecordIO record. The masters' streams are endless, so their end is an EOFException. */
    Json readRecord() throws IOException {
        byte[] bytes = new byte[parseNumber(readLine(body), 10)];
        if (body.readNBytes(bytes, 0, bytes.length) < bytes.length) {
            throw closed();
        }
        return decode(bytes);
    }

    private static Json decode(byte[] bytes) throws IOException {
        try {
            return Json.parse(bytes);
        } catch (IllegalArgumentException e) {
            throw new IOException(e.getMessage(), e);
        }
    }

    private static int parseNumber(String text, int radix) throws IOException {
        boolean isNumber = !text.isEmpty() && text.chars().allMatch(c -> Character.digit(c, radix) >= 0);
        if (!isNumber || text.length() > 15 || Long.parseLong(text, radix) > MAX_MESSAGE_BYTES) {
            throw new IOException("the response has an invalid length, or one above " + MAX_MESSAGE_BYTES + " bytes");
        }
        return Integer.parseInt(text, radix);
    }

    static String readLine(InputStream input) throws IOException {
        StringBuilder line = new StringBuilder();
        for (int c = input.read(); c != '\n'; c = input.read()) {
            if (c < 0) {
                throw closed();
            } else if (line.length() == MAX_LINE_BYTES) {
                throw new IOException("a line of the response exceeds " + MAX_LINE_BYTES + " bytes");
            }
            line.append((char) c);
        }
        return line.toString().trim();
    }

    private static EOFException closed() {
        return new EOFException("the master closed the connection");
    }

    /** A chunked body or one of a known length. It never reads ahead, which would block on an idle stream. */
    private static final class FramedBody extends InputStream {
        private final InputStream input;
        private boolean hasMoreChunks;
        private boolean isFirstChunk = true;
        private int remaining;

        FramedBody(InputStream input, boolean chunked, int length) {
            this.input = input;
            this.hasMoreChunks = chunked;
            this.remaining = length;
        }

        @Override
        public int read() throws IOException {
            byte[] one = new byte[1];
            return read(one, 0, 1) < 0 ? -1 : one[0] & 0xff;
        }

        @Override
        public int read(byte[] buffer, int offset, int length) throws IOException {
            if (length == 0) {
                return 0;
            }
            if (remaining == 0 && hasMoreChunks) {
                if (!isFirstChunk && !readLine(input).isEmpty()) {
                    throw new IOException("a chunk of the response exceeds its length");
                }
                isFirstChunk = false;
                remaining = parseNumber(readLine(input).split(";", 2)[0], 16);
                hasMoreChunks = remaining > 0;
            }
            if (remaining == 0) {
                return -1;
            }
            int count = input.read(buffer, offset, Math.min(length, remaining));
            if (count < 0) {
                throw closed();
            }
            remaining -= count;
            return count;
        }
    }
}
