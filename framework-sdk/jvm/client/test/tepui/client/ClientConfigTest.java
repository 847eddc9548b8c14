package tepui.client;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;

/** Tests of the client file and of the variables that configure TLS. */
final class ClientConfigTest {
    private static final String FILE = "current = \"a\" # comment\n[contexts.a]\nmasters = [\n\"m:1\", '[::1]:2',\n]\n"
            + "ca_cert = \"\"\"\nPEM\n\"\"\"\ntoken = \"t#1\"\n\n[contexts.\"b.c\"]\nca_cert = \"x\\ny\"\n";

    public static void main(String[] args) {
        Check.runAll(ClientConfigTest.class);
    }

    static void contextsSurviveEditors() throws IOException {
        for (String text : List.of(FILE, "\uFEFF" + FILE.replace("\n", " \r\n"), FILE.strip())) {
            Check.equal(Map.of("masters", "m:1,[::1]:2", "ca_cert", "PEM", "token", "t#1"), read(text).context(""));
            Check.equal(Map.of("ca_cert", "x\ny"), read(text).context("b.c"));
        }
    }

    static void anErrorNamesItsLine() {
        for (String line : List.of("token = t", "token = \"t", "ca_cert = ''", "[contexts.a]", "a = {b = 'c'}")) {
            Check.fails("line 13", () -> read(FILE + line));
        }
        Check.fails("TEPUI_CONTEXT", () -> read(FILE).context("other"));
    }

    static void anIncompleteConfigurationNeverMeansPlainText() {
        Check.fails("needs TLS", () -> ClientConfig.load(List.of(), Map.of("TEPUI_TOKEN", "t")));
        Check.fails("not a PEM", () -> ClientConfig.load(List.of(), Map.of("TEPUI_CA_CERT", "ca.pem")));
        Check.fails("/nowhere", () -> ClientConfig.load(List.of(), Map.of("TEPUI_CLIENT_FILE", "/nowhere")));
    }

    private static ClientFile read(String text) throws IOException {
        Path path = Files.writeString(Files.createTempFile("client", ".toml"), text);
        try {
            return new ClientFile(path);
        } finally {
            Files.delete(path);
        }
    }
}
