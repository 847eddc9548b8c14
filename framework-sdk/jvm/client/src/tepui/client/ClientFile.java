package tepui.client;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Reader of the client file. It knows the part of TOML that {@code tepui} writes, which is tables, strings and arrays,
 * and rejects anything else. Errors never quote the file, which holds tokens.
 */
final class ClientFile {
    private static final Pattern SPACE = Pattern.compile("(?:[\\s\\uFEFF]|#[^\\n]*)*+");
    private static final String STRING = "(?s)\"\"\"(.*?)\"\"\"|'''(.*?)'''|\"([^\"\\n]*)\"|'([^'\\n]*)'";

    private final Map<String, Map<String, String>> contexts = new HashMap<>();
    private final Map<String, String> root = new HashMap<>();
    private final Path path;
    private final String text;
    private int position;

    ClientFile(Path path) {
        this.path = path;
        try {
            text = Files.readString(path);
        } catch (IOException e) {
            throw new IllegalArgumentException("failed to read the client file " + path + " as UTF-8: " + e, e);
        }
        Map<String, String> table = root;
        while (accept("\\z") == null) {
            if (accept("\\[\\s*contexts\\s*\\.") != null) {
                table = new HashMap<>();
                require(contexts.put(readKey(), table) == null && accept("]") != null);
            } else {
                String key = readKey();
                require(accept("=") != null && table.put(key, readValue()) == null);
            }
        }
    }

    /** Returns a context, or the current one for an empty name. The elements of an array are joined with commas. */
    Map<String, String> context(String name) {
        String only = contexts.size() == 1 ? contexts.keySet().iterator().next() : "";
        Map<String, String> context = contexts.get(name.isEmpty() ? root.getOrDefault("current", only) : name);
        if (context == null) {
            throw new IllegalArgumentException(path + ": set TEPUI_CONTEXT to one of " + contexts.keySet());
        }
        return context;
    }

    private String readKey() {
        Matcher bare = accept("[A-Za-z0-9_-]+");
        return bare == null ? readString() : bare.group();
    }

    private String readValue() {
        if (accept("\\[") == null) {
            return readString();
        }
        List<String> elements = new ArrayList<>();
        while (accept("]") == null) {
            elements.add(readString());
            require(accept(",|(?=])") != null);
        }
        return String.join(",", elements);
    }

    private String readString() {
        Matcher string = accept(STRING);
        require(string != null);
        int group = 1;
        while (string.group(group) == null) {
            group++;
        }
        String value = string.group(group);
        if (string.group().startsWith("\"")) {
            value = value.replace("\\n", "\n").replace("\\r", "\r");
            require(!value.contains("\\"));
        }
        return value.strip();
    }

    /** Skips whitespace and comments, then consumes a match. Returns null if there is none. */
    private Matcher accept(String pattern) {
        Matcher matcher = SPACE.matcher(text).region(position, text.length());
        position = matcher.lookingAt() ? matcher.end() : position;
        if (!matcher.usePattern(Pattern.compile(pattern)).region(position, text.length()).lookingAt()) {
            return null;
        }
        position = matcher.end();
        return matcher;
    }

    private void require(boolean condition) {
        if (!condition) {
            throw new IllegalArgumentException(path + ", line " + text.substring(0, position).split("\n", -1).length
                    + ": expected a new [contexts.NAME], or a new key with a string or an array of strings");
        }
    }
}
