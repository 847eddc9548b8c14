package tepui.client;

import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.Collectors;

/** The environment variables of a supervised driver. */
public final class DriverEnvironment {
    static final String MASTERS = "TEPUI_MASTERS";
    static final String NAME = "TEPUI_DRIVER_NAME";
    static final String GENERATION = "TEPUI_DRIVER_GENERATION";
    static final String TOKEN = "TEPUI_DRIVER_TOKEN";
    static final String REGISTER_TOKEN = "TEPUI_REGISTER_TOKEN";
    static final String FRAMEWORK_ID = "TEPUI_FRAMEWORK_ID";

    final Map<String, String> variables;

    private DriverEnvironment(Map<String, String> variables) {
        this.variables = Map.copyOf(variables);
    }

    /** Reads this process's environment. Returns nothing unless it is a supervised driver. */
    public static Optional<DriverEnvironment> fromEnv() {
        return from(System.getenv());
    }

    public static Optional<DriverEnvironment> from(Map<String, String> variables) {
        if (variables.getOrDefault(TOKEN, "").isEmpty()) {
            return Optional.empty();
        }
        List.of(MASTERS, NAME, FRAMEWORK_ID).forEach(name -> require(variables, name));
        if (!require(variables, GENERATION).matches("[0-9]{1,18}")) {
            throw new IllegalStateException(GENERATION + " is '" + variables.get(GENERATION) + "', expected a number");
        }
        return Optional.of(new DriverEnvironment(variables));
    }

    static String require(Map<String, String> variables, String name) {
        if (variables.getOrDefault(name, "").isEmpty()) {
            throw new IllegalStateException(
                    "environment variable " + name + " is not set; this process must be launched by the cluster");
        }
        return variables.get(name);
    }

    public String masters() {
        return variables.get(MASTERS);
    }

    public String name() {
        return variables.get(NAME);
    }

    public long generation() {
        return Long.parseLong(variables.get(GENERATION));
    }

    public String token() {
        return variables.get(TOKEN);
    }

    public String frameworkId() {
        return variables.get(FRAMEWORK_ID);
    }

    /** Returns the role of the driver's own resources. */
    public String role() {
        return variables.getOrDefault("TEPUI_DRIVER_ROLE", "*");
    }

    /** Returns the files that the engine's submit command attached to the driver, for passing on to its tasks. */
    public List<Uri> uris() {
        Json uris = Json.parse(variables.getOrDefault("TEPUI_DRIVER_URIS", "[]"));
        return uris.list().stream().map(Uri::new).collect(Collectors.toList());
    }

    /** Returns the references of the submit command's {@code --secret} flags, for passing on to its tasks. */
    public List<Json> secrets() {
        return Json.parse(variables.getOrDefault("TEPUI_TASK_VARIABLES", "[]")).list();
    }

    /** Returns the variables with which a task can read the driver's registers, but not write them. */
    public Map<String, String> taskEnvironment() {
        Map<String, String> selected = new TreeMap<>(variables);
        selected.keySet().retainAll(Set.of(MASTERS, NAME, REGISTER_TOKEN, ClientConfig.CA_CERT));
        return selected;
    }
}
