package tepui.flink;

import java.util.Set;
import java.util.function.UnaryOperator;
import tepui.client.Json;

/** The registers of a JobManager as JSON objects. A write that returns is committed; one that throws was not sent. */
interface MetadataStore {
    /** Returns a register, or an empty object if it does not exist. */
    Json get(String key);

    /** Atomically changes a register and returns its new value. */
    Json update(String key, UnaryOperator<Json> change);

    void remove(String key);

    Set<String> listKeys(String prefix);
}
