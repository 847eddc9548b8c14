package tepui.flink;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Properties;
import java.util.stream.Collectors;

/** The submitter's {@code log4j.properties}. It is not used, because it writes to the files of Flink's scripts. */
final class LoggingFile {
    private LoggingFile() {}

    /** Warns if the file in this directory has levels or appenders that the one in Flink's distribution lacks. */
    static void warnOfChanges(Path directory, List<String> warnings) {
        Path file = directory.resolve("log4j.properties");
        if (!Files.exists(file)) {
            return;
        }

        Properties properties = new Properties();
        String ignored;
        try (InputStream input = Files.newInputStream(file)) {
            properties.load(input);
            ignored = properties.stringPropertyNames().stream()
                    .filter(key -> isChange(key, properties.getProperty(key).trim()))
                    .sorted().collect(Collectors.joining(", "));
        } catch (IOException | IllegalArgumentException e) {
            ignored = "any of its settings";
        }

        if (!ignored.isEmpty()) {
            warnings.add(file + " is not read, so the job does not get " + ignored + "; set env.log.level, or pass "
                    + "the file with --file and -D env.java.opts.all=-Dlog4j.configurationFile=log4j.properties");
        }
    }

    private static boolean isChange(String key, String value) {
        if (key.endsWith(".level")) {
            return !value.matches("INFO|\\$\\{.*:-INFO}") && !key.equals("logger.netty.level");
        }
        return key.matches("appender\\.[^.]+\\.type") && !key.equals("appender.main.type");
    }
}
