package tepui.client;

import java.time.Instant;
import java.util.function.BiConsumer;
import java.util.function.Consumer;

/** Destination of the client's log messages: standard error, unless a plugin redirects them to its engine's logger. */
public final class Log {
    private static volatile Consumer<String> info = message -> print("INFO", message, null);
    private static volatile BiConsumer<String, Throwable> warn = (message, cause) -> print("WARN", message, cause);

    private Log() {}

    /** Redirects all later messages. The cause of a warning may be null. */
    public static void redirect(Consumer<String> info, BiConsumer<String, Throwable> warn) {
        Log.info = info;
        Log.warn = warn;
    }

    static void info(String message) {
        info.accept(message);
    }

    static void warn(String message) {
        warn.accept(message, null);
    }

    static void warn(String message, Throwable cause) {
        warn.accept(message, cause);
    }

    static void print(String level, String message, Throwable cause) {
        System.err.println(Instant.now() + " " + level + " tepui: " + message);
        if (cause != null) {
            cause.printStackTrace();
        }
    }
}
