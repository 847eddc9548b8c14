package tepui.client;

import java.util.Objects;

/** A file that the agent fetches into a task's sandbox. Immutable; archives are extracted by default, as in Mesos. */
public final class Uri {
    private final Json json;

    public Uri(String value) {
        this(Json.object("value", Objects.requireNonNull(value)));
    }

    Uri(Json json) {
        this.json = json;
    }

    public Uri extract(boolean extract) {
        return new Uri(json.with("extract", extract));
    }

    public Uri executable(boolean executable) {
        return new Uri(json.with("executable", executable));
    }

    public Uri cache(boolean cache) {
        return new Uri(json.with("cache", cache));
    }

    public Uri outputFile(String name) {
        return new Uri(json.with("output_file", name));
    }

    public String value() {
        return json.get("value").string();
    }

    /** Returns the output file, or else the last segment of the path. */
    public String fileName() {
        String path = value().split("[?#]", 2)[0];
        return json.get("output_file").string(path.substring(path.lastIndexOf('/') + 1));
    }

    public Json json() {
        return json;
    }
}
