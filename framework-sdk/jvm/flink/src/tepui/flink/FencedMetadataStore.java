package tepui.flink;

import java.time.Duration;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.function.UnaryOperator;
import org.apache.flink.util.concurrent.ExecutorThreadFactory;
import tepui.client.Json;
import tepui.client.LeaseKeeper;
import tepui.client.Register;
import tepui.client.Registers;

/**
 * Write-through cache of the driver's registers, which only this generation can write.
 *
 * <p>Flink deletes a checkpoint's files if it fails to store the pointer, and commits its output if it succeeds. Both
 * are wrong after a write with an unknown outcome. So a call that is fenced, or whose retries run out, halts the
 * process, and the next generation reads what was committed.
 */
final class FencedMetadataStore implements MetadataStore {
    private static final int MAX_REGISTER_BYTES = 64 * 1024;
    /** Matters only without a lease, which otherwise halts the process much earlier. */
    private static final Duration RETRY_TIMEOUT = Duration.ofHours(1);

    private final Registers registers;
    private final Map<String, Json> cache = new ConcurrentHashMap<>();
    /** Flink interrupts its own threads, which would leave a write's outcome unknown. */
    private final Executor caller = Executors.newSingleThreadExecutor(new ExecutorThreadFactory("tepui-registers"));

    FencedMetadataStore(Registers registers) {
        this.registers = registers.withTimeout(RETRY_TIMEOUT);
    }

    @Override
    public Json get(String key) {
        Json cached = cache.get(key);
        return cached != null ? cached : load(key);
    }

    @Override
    public synchronized Json update(String key, UnaryOperator<Json> change) {
        Json value = change.apply(get(key));
        byte[] bytes = value.toBytes();
        if (bytes.length > MAX_REGISTER_BYTES) {
            throw new IllegalStateException("register " + key + " would exceed " + MAX_REGISTER_BYTES
                    + " bytes; retain fewer checkpoints, or run fewer jobs in one application");
        }
        call(() -> registers.put(key, bytes));
        cache.put(key, value);
        return value;
    }

    @Override
    public synchronized void remove(String key) {
        call(() -> {
            registers.remove(key);
            return null;
        });
        cache.remove(key);
    }

    @Override
    public synchronized Set<String> listKeys(String prefix) {
        return call(() -> registers.list(prefix).keySet());
    }

    private synchronized Json load(String key) {
        Register register = call(() -> registers.get(key));
        Json value = register.exists() ? Json.parse(register.value()) : Json.object();
        cache.put(key, value);
        return value;
    }

    private <T> T call(Callable<T> operation) {
        return CompletableFuture.supplyAsync(() -> {
            try {
                return operation.call();
            } catch (Exception | Error e) {
                throw Exit.halt(LeaseKeeper.EXIT_CODE, "the JobManager lost its registers: " + Exit.describe(e));
            }
        }, caller).join();
    }
}
