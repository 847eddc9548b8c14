package tepui.flink;

import java.util.ArrayList;
import java.util.List;
import java.util.Objects;

/** Exit codes of the plugin's processes, and how their errors are reported. */
final class Exit {
    /** A restart may help. */
    static final int RETRY = 1;
    /** The driver's non-retryable exit code. */
    static final int FAILED = 65;
    /** A TaskManager cannot see the JobManager's files. */
    static final int STORAGE_NOT_SHARED = 66;

    private static final int MAX_CAUSES = 20;
    private static final int MAX_MESSAGE_CHARS = 400;

    private Exit() {}

    /** Terminates the process without running shutdown hooks. Never returns; the caller throws the result. */
    static Error halt(int code, String message) {
        System.err.println("error: " + message);
        Runtime.getRuntime().halt(code);
        return new AssertionError();
    }

    /** Returns the messages of an error and its causes, outermost first, short enough for a register. */
    static String describe(Throwable error) {
        List<String> messages = new ArrayList<>();
        Throwable cause = error;
        for (int depth = 0; cause != null && depth < MAX_CAUSES; depth++, cause = cause.getCause()) {
            String text = Objects.requireNonNullElse(cause.getMessage(), cause.toString()).replaceAll("\\s+", " ");
            String message = text.length() > MAX_MESSAGE_CHARS ? text.substring(0, MAX_MESSAGE_CHARS) + "..." : text;
            if (messages.stream().noneMatch(earlier -> earlier.contains(message))) {
                messages.add(message);
            }
        }
        return String.join("\n  caused by: ", messages);
    }
}
