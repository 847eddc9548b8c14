package tepui.client;

import java.util.List;
import java.util.OptionalInt;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Parses the messages of releases 0.1.0 and 0.2.0, which send no typed fields. No other class reads a message. */
final class LegacyText {
    private static final Pattern EXIT =
            Pattern.compile("exited with status ([0-9]{1,3})\\b|terminated with signal (?:([0-9]{1,2})\\b|SIG(\\w+))");
    /** Linux's signals, from number 1. */
    private static final List<String> SIGNALS = List.of(
            "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM",
            "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF",
            "WINCH", "IO", "PWR", "SYS");

    private LegacyText() {}

    /** Returns the exit code in a status message, or 128 plus the signal. */
    static OptionalInt parseExitCode(String message) {
        Matcher exit = EXIT.matcher(message);
        if (!exit.find()) {
            return OptionalInt.empty();
        } else if (exit.group(1) != null) {
            return OptionalInt.of(Integer.parseInt(exit.group(1)));
        }
        int signal = exit.group(2) != null ? Integer.parseInt(exit.group(2)) : SIGNALS.indexOf(exit.group(3)) + 1;
        return signal == 0 ? OptionalInt.empty() : OptionalInt.of(128 + signal);
    }

    /** Returns the error class that the master named or, if that is empty, the class of its message. */
    static String resolveErrorClass(String named, String message) {
        if (!named.isEmpty()) {
            return named;
        } else if (message.equals("framework failed over")) {
            return "FRAMEWORK_FAILED_OVER";
        }
        return message.contains("stream id") ? "STALE_STREAM" : "UNCLASSIFIED";
    }
}
