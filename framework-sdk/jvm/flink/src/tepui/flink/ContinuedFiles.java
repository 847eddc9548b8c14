package tepui.flink;

import java.io.IOException;
import java.io.ObjectOutputStream;
import java.io.OutputStream;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import org.apache.flink.core.fs.Path;
import org.apache.flink.streaming.api.functions.sink.filesystem.PartFileInfo;
import org.apache.flink.streaming.api.functions.sink.filesystem.RollingPolicy;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Finds file sinks that keep a file open across checkpoints. A restored job continues such a file, so a task that still
 * runs on a host that is cut off could corrupt it. Only HDFS fences that task, by revoking its lease.
 *
 * <p>Flink's sinks do not expose their settings. But operators are serializable, which reaches all of their parts.
 */
final class ContinuedFiles {
    private static final Logger LOG = LoggerFactory.getLogger(ContinuedFiles.class);

    private ContinuedFiles() {}

    /** Returns whether one of the operator factories has such a sink, or cannot be inspected. */
    static boolean mayExist(Callable<List<Object>> factories) {
        try {
            for (Object factory : factories.call()) {
                if (continuesUnfencedFiles(factory)) {
                    return true;
                }
            }
            return false;
        } catch (Exception | LinkageError e) {
            LOG.warn("Failed to inspect the job's sinks: {}", e.toString());
            return true;
        }
    }

    private static boolean continuesUnfencedFiles(Object factory) throws IOException {
        Inspector inspector = new Inspector();
        inspector.writeObject(factory);

        boolean isFenced = !inspector.paths.isEmpty()
                && inspector.paths.stream().allMatch(path -> "hdfs".equals(path.toUri().getScheme()));
        for (RollingPolicy<?, ?> policy : inspector.policies) {
            if (!isFenced && !rollsAtEachCheckpoint(policy)) {
                return true;
            }
        }
        return false;
    }

    /** A policy that closes even a new and empty file does so regardless of its age and size. */
    private static <B> boolean rollsAtEachCheckpoint(RollingPolicy<?, B> policy) throws IOException {
        return policy.shouldRollOnCheckpoint(new NewFile<>());
    }

    /** Collects the policies and paths in what it serializes. */
    private static final class Inspector extends ObjectOutputStream {
        final List<RollingPolicy<?, ?>> policies = new ArrayList<>();
        final List<Path> paths = new ArrayList<>();

        Inspector() throws IOException {
            super(OutputStream.nullOutputStream());
            enableReplaceObject(true);
        }

        @Override
        protected Object replaceObject(Object part) {
            if (part instanceof RollingPolicy) {
                policies.add((RollingPolicy<?, ?>) part);
            } else if (part instanceof Path) {
                paths.add((Path) part);
            }
            return part;
        }
    }

    private static final class NewFile<B> implements PartFileInfo<B> {
        @Override
        public B getBucketId() {
            return null;
        }

        @Override
        public long getCreationTime() {
            return System.currentTimeMillis();
        }

        @Override
        public long getSize() {
            return 0;
        }

        @Override
        public long getLastUpdateTime() {
            return System.currentTimeMillis();
        }
    }
}
