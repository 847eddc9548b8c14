package tepui.client;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Strict recursive-descent parser for RFC 8259. It also rejects duplicate keys and deep nesting. */
final class JsonParser {
    private static final int MAX_DEPTH = 100;
    private static final Pattern NUMBER = Pattern.compile("-?(?:0|[1-9][0-9]*)(\\.[0-9]+)?([eE][+-]?[0-9]+)?");
    private static final Pattern CODE_UNIT = Pattern.compile("[0-9a-fA-F]{4}");

    private final String text;
    private int offset;

    private JsonParser(String text) {
        this.text = text;
    }

    static Json parse(String text) {
        JsonParser parser = new JsonParser(text);
        Object value = parser.readValue(0);
        parser.skipWhitespace();
        if (parser.offset < text.length()) {
            throw parser.error("the end of the text");
        }
        return Json.of(value);
    }

    private Object readValue(int depth) {
        if (depth > MAX_DEPTH) {
            throw error("at most " + MAX_DEPTH + " levels of nesting");
        } else if (accept("{")) {
            return readObject(depth);
        } else if (accept("[")) {
            return readArray(depth);
        } else if (accept("\"")) {
            return readString();
        } else if (accept("true")) {
            return true;
        } else if (accept("false")) {
            return false;
        }
        return accept("null") ? null : readNumber();
    }

    private Map<String, Object> readObject(int depth) {
        Map<String, Object> fields = new LinkedHashMap<>();
        while (!accept("}")) {
            if (!fields.isEmpty()) {
                expect(",");
            }
            expect("\"");
            String key = readString();
            if (fields.containsKey(key)) {
                throw error("a unique key");
            }
            expect(":");
            fields.put(key, readValue(depth + 1));
        }
        return fields;
    }

    private List<Object> readArray(int depth) {
        List<Object> items = new ArrayList<>();
        while (!accept("]")) {
            if (!items.isEmpty()) {
                expect(",");
            }
            items.add(readValue(depth + 1));
        }
        return items;
    }

    private String readString() {
        StringBuilder string = new StringBuilder();
        for (char c = readCharacter(); c != '"'; c = readCharacter()) {
            string.append(c == '\\' ? readEscape() : c);
        }
        return string.toString();
    }

    private char readCharacter() {
        if (offset == text.length() || text.charAt(offset) < ' ') {
            throw error("a closing quote");
        }
        return text.charAt(offset++);
    }

    private char readEscape() {
        char c = readCharacter();
        if (c == 'u') {
            return (char) Integer.parseInt(match(CODE_UNIT, "four hex digits").group(), 16);
        }
        int index = "\"\\/bfnrt".indexOf(c);
        if (index < 0) {
            throw error("an escape sequence");
        }
        return "\"\\/\b\f\n\r\t".charAt(index);
    }

    private Object readNumber() {
        Matcher number = match(NUMBER, "a value");
        if (number.group(1) != null || number.group(2) != null) {
            return Double.valueOf(number.group());
        }
        try {
            return Long.valueOf(number.group());
        } catch (NumberFormatException e) {
            // A large uint64. Json.integer rejects it instead of rounding it.
            return Double.valueOf(number.group());
        }
    }

    private Matcher match(Pattern pattern, String expected) {
        Matcher matcher = pattern.matcher(text).region(offset, text.length());
        if (!matcher.lookingAt()) {
            throw error(expected);
        }
        offset = matcher.end();
        return matcher;
    }

    private void skipWhitespace() {
        while (offset < text.length() && " \t\r\n".indexOf(text.charAt(offset)) >= 0) {
            offset++;
        }
    }

    private boolean accept(String token) {
        skipWhitespace();
        boolean found = text.startsWith(token, offset);
        offset += found ? token.length() : 0;
        return found;
    }

    private void expect(String token) {
        if (!accept(token)) {
            throw error("'" + token + "'");
        }
    }

    private IllegalArgumentException error(String expected) {
        return new IllegalArgumentException("invalid JSON at offset " + offset + ": expected " + expected);
    }
}
