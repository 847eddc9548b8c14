package tepui.spark;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalDouble;
import tepui.client.Json;

/** Placement constraints on agent attributes, as in {@code spark.mesos.constraints=os:linux;zone:a,b;ssd}. */
final class Constraints {
    private final Map<String, List<String>> required = new LinkedHashMap<>();

    Constraints(String text) {
        for (String constraint : Settings.split(text, ";")) {
            String[] parts = constraint.split(":", 2);
            List<String> values = parts.length == 1 ? List.of() : Settings.split(parts[1], ",");
            if (parts[0].isBlank() || required.put(parts[0].trim(), values) != null) {
                throw new IllegalArgumentException("spark.mesos.constraints: the attribute of '" + constraint
                        + "' is missing or repeated; expected a list such as os:linux;zone:a,b");
            }
        }
    }

    /** Takes an agent's {@code Attribute} messages by name. */
    boolean matches(Map<String, Json> attributes) {
        return required.entrySet().stream().allMatch(constraint -> {
            Json attribute = attributes.get(constraint.getKey());
            List<String> values = constraint.getValue();
            return attribute != null && (values.isEmpty() || matches(attribute, values));
        });
    }

    private static boolean matches(Json attribute, List<String> values) {
        switch (attribute.get("type").string("")) {
            case "SCALAR":
                double actual = attribute.get("scalar", "value").number();
                return hasNumberIn(values, Double.NEGATIVE_INFINITY, actual);
            case "RANGES":
                return attribute.get("ranges", "range").list().stream()
                        .anyMatch(range -> hasNumberIn(values, range.get("begin").number(), range.get("end").number()));
            case "SET":
                List<Json> items = attribute.get("set", "item").list();
                return values.stream().allMatch(value -> items.stream().anyMatch(item -> item.string().equals(value)));
            default:
                return values.contains(attribute.get("text", "value").string(""));
        }
    }

    private static boolean hasNumberIn(List<String> values, double min, double max) {
        return values.stream().flatMapToDouble(value -> parseNumber(value).stream())
                .anyMatch(number -> min <= number && number <= max);
    }

    private static OptionalDouble parseNumber(String text) {
        try {
            return OptionalDouble.of(Double.parseDouble(text));
        } catch (NumberFormatException error) {
            // The same attribute can be a number on one agent and text on another.
            return OptionalDouble.empty();
        }
    }
}
