package tepui.client;

import java.util.List;
import java.util.OptionalInt;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A status update. Text fields are empty if the update lacks them. */
public final class TaskStatus {
    private static final Set<String> TERMINAL_STATES = Set.of(
            "TASK_FINISHED", "TASK_FAILED", "TASK_KILLED", "TASK_ERROR", "TASK_LOST", "TASK_DROPPED", "TASK_GONE");
    private static final Set<String> ABSENT_STATES =
            Set.of("TASK_UNREACHABLE", "TASK_UNKNOWN", "TASK_GONE_BY_OPERATOR");
    private static final Pattern EXIT =
            Pattern.compile("exited with status ([0-9]{1,3})\\b|terminated with signal (?:([0-9]{1,2})\\b|SIG(\\w+))");
    /** Linux's signals, from number 1. */
    private static final List<String> SIGNALS = List.of(
            "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM",
            "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF",
            "WINCH", "IO", "PWR", "SYS");

    private final Json json;

    public TaskStatus(Json json) {
        this.json = json;
    }

    /** Builds a status for a Task or TaskInfo message. */
    static TaskStatus of(Json task, String state, String reason, String message) {
        return new TaskStatus(Json.object(
                "task_id", task.get("task_id"), "agent_id", task.get("agent_id"),
                "state", state, "source", "SOURCE_MASTER", "reason", reason, "message", message));
    }

    public String taskId() {
        return json.get("task_id", "value").string();
    }

    public String agentId() {
        return json.get("agent_id", "value").string("");
    }

    public String state() {
        return json.get("state").string("");
    }

    public String reason() {
        return json.get("reason").string("");
    }

    public String message() {
        return json.get("message").string("");
    }

    public boolean isRunning() {
        return state().equals("TASK_RUNNING");
    }

    public boolean isTerminal() {
        return TERMINAL_STATES.contains(state());
    }

    /** Returns whether the task needs a replacement. Unless it is also terminal, it may return: kill it. */
    public boolean isGone() {
        return isTerminal() || ABSENT_STATES.contains(state());
    }

    /** Returns the command's exit code, or 128 plus the signal that terminated it, if the agent reported either. */
    public OptionalInt exitCode() {
        Matcher exit = EXIT.matcher(message());
        if (!exit.find()) {
            return state().equals("TASK_FINISHED") ? OptionalInt.of(0) : OptionalInt.empty();
        } else if (exit.group(1) != null) {
            return OptionalInt.of(Integer.parseInt(exit.group(1)));
        }
        int signal = exit.group(2) != null ? Integer.parseInt(exit.group(2)) : SIGNALS.indexOf(exit.group(3)) + 1;
        return signal == 0 ? OptionalInt.empty() : OptionalInt.of(128 + signal);
    }

    public Json json() {
        return json;
    }

    @Override
    public String toString() {
        return taskId() + " is " + state() + (message().isEmpty() ? "" : ": " + message());
    }
}
