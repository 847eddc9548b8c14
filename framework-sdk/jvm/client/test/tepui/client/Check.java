package tepui.client;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.util.Arrays;
import java.util.Comparator;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;

/** Assertions and a runner for unit tests, which are plain programs. */
public final class Check {
    /** Only detects a hang. */
    public static final Duration TIMEOUT = Duration.ofMinutes(2);

    /** Code that may throw. */
    public interface Action {
        void run() throws Exception;
    }

    private Check() {}

    public static void equal(Object expected, Object actual) {
        that(Objects.deepEquals(expected, actual), "expected <" + expected + "> but got <" + actual + ">");
    }

    public static void that(boolean condition, String message) {
        if (!condition) {
            throw new AssertionError(message);
        }
    }

    /** Requires an exception whose class name or message contains a text. */
    public static void fails(String text, Action action) {
        try {
            action.run();
        } catch (Exception e) {
            if (!e.toString().contains(text)) {
                throw new AssertionError("expected a failure with <" + text + ">", e);
            }
            return;
        }
        throw new AssertionError("expected a failure with <" + text + ">");
    }

    /** Waits for the next item of a queue. */
    public static <T> T take(BlockingQueue<T> queue) throws InterruptedException {
        return Objects.requireNonNull(queue.poll(TIMEOUT.toSeconds(), TimeUnit.SECONDS), "timed out");
    }

    /** Runs each static void method that has no parameters and is not private. Exits with 1 if any fails. */
    public static void runAll(Class<?> tests) {
        Method[] methods = tests.getDeclaredMethods();
        Arrays.sort(methods, Comparator.comparing(Method::getName));
        int passed = 0;
        int failed = 0;
        for (Method method : methods) {
            boolean isTest = Modifier.isStatic(method.getModifiers()) && !Modifier.isPrivate(method.getModifiers());
            if (isTest && method.getParameterCount() == 0 && method.getReturnType() == void.class) {
                try {
                    method.setAccessible(true);
                    method.invoke(null);
                    passed++;
                } catch (ReflectiveOperationException e) {
                    System.err.println("FAILED " + method.getName());
                    Objects.requireNonNullElse(e.getCause(), e).printStackTrace();
                    failed++;
                }
            }
        }
        System.out.println(tests.getName() + ": " + passed + " passed, " + failed + " failed");
        if (failed > 0 || passed == 0) {
            System.exit(1);
        }
    }
}
