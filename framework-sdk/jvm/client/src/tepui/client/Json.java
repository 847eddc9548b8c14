package tepui.client;

import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;

/**
 * An immutable JSON value. As in protobuf's JSON mapping, null and a missing field are the same. An accessor throws
 * IllegalArgumentException for a value of another type; a fallback applies only to a missing value.
 */
public final class Json {
    private static final Json MISSING = new Json(null);

    /** Null, a String, Boolean, Long or Double, or a List or Map of Json. */
    private final Object value;

    private Json(Object value) {
        this.value = value;
    }

    public static Json parse(String text) {
        return JsonParser.parse(text);
    }

    public static Json parse(byte[] utf8) {
        try {
            return parse(StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(utf8)).toString());
        } catch (CharacterCodingException e) {
            throw new IllegalArgumentException("invalid JSON: the text is not UTF-8", e);
        }
    }

    /** Builds an object from alternating keys and values, omitting null values. */
    public static Json object(Object... keysAndValues) {
        if (keysAndValues.length % 2 != 0) {
            throw new IllegalArgumentException("the last key of a JSON object has no value");
        }
        Map<Object, Object> fields = new LinkedHashMap<>();
        for (int i = 0; i < keysAndValues.length; i += 2) {
            fields.put(keysAndValues[i], keysAndValues[i + 1]);
        }
        return of(fields);
    }

    /** Converts a string, primitive wrapper, byte array (to base64), map or iterable. */
    public static Json of(Object value) {
        if (value == null) {
            return MISSING;
        } else if (value instanceof Json) {
            return (Json) value;
        } else if (value instanceof String || value instanceof Boolean) {
            return new Json(value);
        } else if (value instanceof Long || value instanceof Integer) {
            return new Json(((Number) value).longValue());
        } else if (value instanceof Number && Double.isFinite(((Number) value).doubleValue())) {
            return new Json(((Number) value).doubleValue());
        } else if (value instanceof byte[]) {
            return new Json(Base64.getEncoder().encodeToString((byte[]) value));
        } else if (value instanceof Map) {
            Map<String, Json> fields = new LinkedHashMap<>();
            ((Map<?, ?>) value).forEach((key, field) -> fields.put((String) key, of(field)));
            fields.values().removeIf(field -> !field.exists());
            return new Json(Collections.unmodifiableMap(fields));
        } else if (value instanceof Iterable) {
            List<Json> items = new ArrayList<>();
            ((Iterable<?>) value).forEach(item -> items.add(of(item)));
            return new Json(Collections.unmodifiableList(items));
        }
        throw new IllegalArgumentException("JSON cannot represent this " + value.getClass().getName());
    }

    /** Builds the wrapper in which Mesos sends IDs, or a missing value for an empty ID. */
    static Json id(String id) {
        return id == null || id.isEmpty() ? MISSING : object("value", id);
    }

    /** Builds a call, whose arguments are in the field named after its type. */
    static Json call(String type, Object... arguments) {
        return object("type", type, type.toLowerCase(Locale.ROOT), arguments.length == 0 ? null : object(arguments));
    }

    /** Builds a Labels message. */
    static Json labels(Map<String, String> labels) {
        List<Json> items = new ArrayList<>();
        labels.forEach((key, value) -> items.add(object("key", key, "value", value)));
        return items.isEmpty() ? MISSING : object("labels", items);
    }

    /** Returns a nested field. Never returns null: see {@link #exists}. */
    public Json get(String... path) {
        Json current = this;
        for (String key : path) {
            current = current.map().getOrDefault(key, MISSING);
        }
        return current;
    }

    public boolean exists() {
        return value != null;
    }

    /** Returns a copy of this object with one field replaced, or removed if the value is null. */
    public Json with(String key, Object field) {
        Map<String, Object> fields = new LinkedHashMap<>(map());
        fields.put(key, field);
        return of(fields);
    }

    public String string() {
        return cast(String.class, "a string");
    }

    public String string(String fallback) {
        return exists() ? string() : fallback;
    }

    public long integer() {
        return cast(Long.class, "an integer");
    }

    public long integer(long fallback) {
        return exists() ? integer() : fallback;
    }

    public double number() {
        return cast(Number.class, "a number").doubleValue();
    }

    public double number(double fallback) {
        return exists() ? number() : fallback;
    }

    public boolean bool(boolean fallback) {
        return exists() ? cast(Boolean.class, "a boolean") : fallback;
    }

    /** Decodes a bytes field, which is empty if missing. */
    public byte[] base64() {
        return Base64.getDecoder().decode(string(""));
    }

    /** Returns the items of an array, which is empty if missing. */
    @SuppressWarnings("unchecked")
    public List<Json> list() {
        return exists() ? (List<Json>) cast(List.class, "an array") : List.of();
    }

    /** Returns the fields of an object, which is empty if missing. */
    @SuppressWarnings("unchecked")
    public Map<String, Json> map() {
        return exists() ? (Map<String, Json>) cast(Map.class, "an object") : Map.of();
    }

    public byte[] toBytes() {
        return toString().getBytes(StandardCharsets.UTF_8);
    }

    @Override
    public String toString() {
        StringBuilder text = new StringBuilder();
        write(text);
        return text.toString();
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Json && Objects.equals(value, ((Json) other).value);
    }

    @Override
    public int hashCode() {
        return Objects.hashCode(value);
    }

    private <T> T cast(Class<T> type, String expected) {
        if (!type.isInstance(value)) {
            // The value itself may be a secret.
            String found = exists() ? "another type" : "no value";
            throw new IllegalArgumentException("expected " + expected + " in JSON, but found " + found);
        }
        return type.cast(value);
    }

    private void write(StringBuilder text) {
        String separator = "";
        if (value instanceof String) {
            quote(string(), text);
        } else if (value instanceof List) {
            text.append('[');
            for (Json item : list()) {
                item.write(text.append(separator));
                separator = ",";
            }
            text.append(']');
        } else if (value instanceof Map) {
            text.append('{');
            for (Map.Entry<String, Json> field : map().entrySet()) {
                quote(field.getKey(), text.append(separator));
                field.getValue().write(text.append(':'));
                separator = ",";
            }
            text.append('}');
        } else {
            text.append(value);
        }
    }

    /** Writes ASCII only, so that the text survives an environment variable in any locale. */
    private static void quote(String string, StringBuilder text) {
        text.append('"');
        for (char c : string.toCharArray()) {
            if (c == '"' || c == '\\') {
                text.append('\\').append(c);
            } else if (c < ' ' || c > '~') {
                text.append("\\u").append(Integer.toHexString(0x10000 | c), 1, 5);
            } else {
                text.append(c);
            }
        }
        text.append('"');
    }
}
