package tepui.client;

import java.io.IOException;

/** One idempotent call to the leader. It is retried across leader changes and records whether an attempt was lost. */
final class LeaderCall {
    static final long RESPONSE_TIMEOUT_MS = 15_000;
    /** An attempt may overrun the deadline by this much: aborting it early only makes its outcome unknown. */
    private static final long MIN_RESPONSE_TIMEOUT_MS = 250;

    private final Masters masters;
    private final String path;
    private final Json body;
    private boolean uncertain;

    LeaderCall(Masters masters, String path, Json body) {
        this.masters = masters;
        this.path = path;
        this.body = body;
    }

    /** Returns whether an attempt that failed may have been applied. */
    boolean isUncertain() {
        return uncertain;
    }

    /** Sends the call. {@code holdMs} is how long the leader may delay its response on purpose. */
    Json send(long deadlineMs, long holdMs) throws IOException {
        String type = body.get("type").string("the call");
        for (int failures = 0; ; failures++) {
            long delayMs = Threads.backoffMs(failures);
            String failure;
            HttpConnection connection = masters.detector.open(deadlineMs);
            try (connection) {
                long remainingMs = Math.max(MIN_RESPONSE_TIMEOUT_MS, deadlineMs - Threads.nowMs());
                long timeoutMs = Math.min(remainingMs, RESPONSE_TIMEOUT_MS + holdMs);
                HttpResponse response = connection.send(path, masters.headers, body, timeoutMs);
                if (response.isSuccess()) {
                    return response.readJson();
                } else if (response.isRejection()) {
                    throw masters.readRejection(type, response);
                } else if (response.status == 429) {
                    delayMs += response.retryAfterMs();
                } else {
                    masters.detector.refresh();
                }
                // A leader that is deposed during a call returns 503, and its successor may still commit the call.
                uncertain |= response.status >= 500;
                failure = connection.address + ": " + response.readError();
            } catch (RejectedException e) {
                throw e;
            } catch (IOException e) {
                uncertain |= connection.wasSent();
                failure = connection.describe(e);
                masters.detector.refresh();
            }
            Threads.sleep(Math.min(delayMs, deadlineMs - Threads.nowMs()));
            if (Threads.nowMs() >= deadlineMs) {
                throw new IOException(type + " timed out: " + failure);
            }
        }
    }
}
