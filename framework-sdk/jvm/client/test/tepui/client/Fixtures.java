package tepui.client;

import java.util.Map;

/** Messages for tests. */
final class Fixtures {
    static final Json OFFER = json("{'id': {'value': 'o'}, 'agent_id': {'value': 'a'}, 'resources': ["
            + "{'name': 'cpus', 'scalar': {'value': 0.3}},"
            + "{'name': 'cpus', 'scalar': {'value': 0.2}, 'reservations': [{'role': 'etl'}]},"
            + "{'name': 'cpus', 'scalar': {'value': 8}, 'revocable': {}},"
            + "{'name': 'disk', 'scalar': {'value': 64}, 'disk': {'persistence': {'id': 'data'}}},"
            + "{'name': 'ports', 'ranges': {'range': [{'begin': 10, 'end': 11}, {'begin': 20, 'end': 20}]}},"
            + "{'name': 'ports', 'ranges': {'range': [{'begin': 30, 'end': 30}]}, 'reservations': [{'role': 'etl'}]}"
            + "]}");

    private Fixtures() {}

    /** Parses JSON with single quotes. */
    static Json json(String text) {
        return Json.parse(text.replace('\'', '"'));
    }

    static Task task(String id) {
        return new Task(id, id, new Offer(OFFER).take(Map.of("cpus", 0.1), 0).orElseThrow()).shell("true");
    }

    /** Returns an update from the master, which has no UUID. */
    static TaskStatus status(String id, String state) {
        return TaskStatus.of(task(id).json(), state, "REASON_RECONCILIATION", "");
    }
}
