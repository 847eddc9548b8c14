import java.io.File;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;

/** Writes each number to a file of its own, or reads the files. The protocol is described in client.rs. */
public final class HdfsClient {
    private static final Path COMPLETE = new Path("/numbers");
    private static final Path INCOMPLETE = new Path("/incomplete");
    private static final long WRITE_INTERVAL_MS = 500;
    private static final int TIMEOUT_MS = 10_000;

    public static void main(String[] arguments) throws Exception {
        Configuration settings = new Configuration();
        settings.setInt("dfs.client.socket-timeout", TIMEOUT_MS);
        settings.setInt("ipc.client.connect.timeout", TIMEOUT_MS);
        settings.setInt("ipc.client.rpc-timeout.ms", TIMEOUT_MS);
        // The default of ten minutes would keep the writer from DataNodes that have long returned.
        settings.setInt("dfs.client.write.exclude.nodes.cache.expiry.interval.millis", TIMEOUT_MS * 3);

        try (FileSystem files = FileSystem.get(URI.create("hdfs://" + arguments[1]), settings)) {
            if (arguments[0].equals("write")) {
                write(files);
            } else {
                read(files);
            }
        }
    }

    /** A file is renamed once it is closed, so that a reader sees no file whose write failed. */
    private static void write(FileSystem files) throws InterruptedException {
        for (long id = 1; !new File("stop").exists(); id++) {
            String name = Long.toString(id);
            try {
                files.mkdirs(COMPLETE);
                try (var file = files.create(new Path(INCOMPLETE, name))) {
                    file.writeBytes(name);
                }
                if (!files.rename(new Path(INCOMPLETE, name), new Path(COMPLETE, name))) {
                    throw new IOException("not renamed");
                }
                System.out.println(id);
            } catch (IOException error) {
                System.err.println(id + ": " + error);
            }
            Thread.sleep(WRITE_INTERVAL_MS);
        }
    }

    private static void read(FileSystem files) throws IOException {
        for (FileStatus status : files.listStatus(COMPLETE)) {
            try (var file = files.open(status.getPath())) {
                System.out.println(new String(file.readAllBytes(), StandardCharsets.UTF_8));
            }
        }
    }
}
