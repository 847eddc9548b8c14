package tepui.client;

import java.io.InterruptedIOException;
import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/** Daemon threads, and waiting on the monotonic clock. */
final class Threads {
    private static final long ORIGIN_NANOS = System.nanoTime();

    private Threads() {}

    /** Returns monotonic milliseconds. All deadlines in this package use this clock. */
    static long nowMs() {
        return (System.nanoTime() - ORIGIN_NANOS) / 1_000_000;
    }

    static long deadlineMs(Duration timeout) {
        return nowMs() + Math.min(TimeUnit.MILLISECONDS.convert(timeout), Long.MAX_VALUE / 4);
    }

    static Thread create(String name, Runnable body) {
        Thread thread = new Thread(body, "tepui-" + name);
        thread.setDaemon(true);
        return thread;
    }

    static void sleep(long ms) throws InterruptedIOException {
        try {
            Thread.sleep(Math.max(0, ms));
        } catch (InterruptedException e) {
            throw interrupted();
        }
    }

    /** Waits on a monitor that the caller holds. Returns false if the deadline passes before the condition holds. */
    static boolean await(Object monitor, long deadlineMs, BooleanSupplier condition) throws InterruptedIOException {
        while (!condition.getAsBoolean()) {
            long remainingMs = deadlineMs - nowMs();
            if (remainingMs <= 0) {
                return false;
            }
            try {
                monitor.wait(remainingMs);
            } catch (InterruptedException e) {
                throw interrupted();
            }
        }
        return true;
    }

    /** Returns an exponential delay with jitter. It stays short because it adds to the duration of a failover. */
    static long backoffMs(int failures) {
        long limitMs = Math.min(250, 10L << Math.min(failures, 5));
        return ThreadLocalRandom.current().nextLong(limitMs / 2, limitMs);
    }

    private static InterruptedIOException interrupted() {
        Thread.currentThread().interrupt();
        return new InterruptedIOException("interrupted while waiting for the masters");
    }
}
