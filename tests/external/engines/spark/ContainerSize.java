import com.sun.management.OperatingSystemMXBean;
import java.lang.management.ManagementFactory;

/** Prints the resources that the JVM has detected. */
public final class ContainerSize {
    private ContainerSize() {}

    public static void main(String[] args) {
        long memory = ManagementFactory.getPlatformMXBean(OperatingSystemMXBean.class).getTotalMemorySize();
        Runtime runtime = Runtime.getRuntime();
        System.out.printf("%d CPU, %d MiB, heap %d MiB%n",
                runtime.availableProcessors(), memory >> 20, runtime.maxMemory() >> 20);
    }
}
