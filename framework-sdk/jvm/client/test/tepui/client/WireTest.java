package tepui.client;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** JSON, HTTP, RecordIO and the other formats that the client parses. */
public final class WireTest {
    private WireTest() {}

    public static void main(String[] args) {
        Check.runAll(WireTest.class);
    }

    static void jsonRoundTripsWithoutLosingPrecision() {
        String text = "a\"\\\n\0\u00e9\ud834\udd1e";
        Json json = Json.parse(Json.object(
                "text", text, "long", Long.MAX_VALUE, "list", List.of(-1.5e-7, true), "none", null).toBytes());
        Check.equal(Set.of("text", "long", "list"), json.map().keySet());
        Check.equal(text, json.get("text").string());
        Check.equal(Long.MAX_VALUE, json.get("long").integer());
        Check.equal(Json.parse(" [ -0.00000015 , true ]\n"), json.get("list"));
        Check.equal("\u00e9/\t", Json.parse("\"\u00e9\\/\\t\"".getBytes(StandardCharsets.UTF_8)).string());
        Check.equal(7L, json.get("no", "such").integer(7));
        Check.fails("expected an integer", () -> json.get("text").integer(7));
        Check.fails("expected an integer", () -> Json.parse("18446744073709551615").integer());
    }

    static void invalidJsonIsRejected() {
        for (String text : List.of("", "{", "[1,]", "[,1]", "[1 2]", "{'a':1,}", "{'a':null,'a':2}", "{a:1}", "01",
                "1.", "+1", "NaN", "1e999", "truex", "'a", "'\n'", "'\\x'", "'\\u+123'", "[".repeat(100_000))) {
            Check.fails("IllegalArgumentException", () -> Fixtures.json(text));
        }
        Check.fails("not UTF-8", () -> Json.parse(new byte[] {'"', (byte) 0xff, '"'}));
    }

    static void recordsAreIndependentOfChunkBoundaries() throws IOException {
        String records = "17\n{\"type\":\"OFFERS\"}2\n[]";
        for (int size = 1; size <= records.length(); size++) {
            StringBuilder body = new StringBuilder();
            for (int from = 0; from < records.length(); from += size) {
                String chunk = records.substring(from, Math.min(records.length(), from + size));
                body.append(Integer.toHexString(chunk.length())).append("\r\n").append(chunk).append("\r\n");
            }
            HttpResponse response = response("Transfer-Encoding: chunked", body + "0\r\n\r\n");
            Check.equal(Json.call("OFFERS"), response.readRecord());
            Check.equal(Json.of(List.of()), response.readRecord());
            Check.fails("closed the connection", response::readRecord);
        }
    }

    static void truncatedAndOversizedResponsesAreRejected() {
        Check.fails("closed the connection", () -> response("Content-Length: 3", "12").readJson());
        Check.fails("closed the connection", () -> response("Transfer-Encoding: chunked", "2\r\n12\r\n").readJson());
        Check.fails("closed the connection", () -> response("A: b", "3\n12").readRecord());
        Check.fails("invalid length", () -> response("A: b", "99999999999\n").readRecord());
        Check.fails("invalid length", () -> response("A: b", "-1\n").readRecord());
        Check.fails("exceeds", () -> response("A: " + "b".repeat(20_000), ""));
    }

    static void addressesNeedAHostAndAPort() {
        Check.equal(List.of("m-1.x:1", "[::1]:2"), LeaderDetector.parseAddresses("m-1.x:1, [::1]:2,"));
        for (String addresses : List.of("", "m1", "m1:65536", "zk://m1:2181/mesos", "m1:1,m 2:2")) {
            Check.fails("expected host:port", () -> LeaderDetector.parseAddresses(addresses));
        }
    }

    static void theExitCodeComesFromTheMessage() {
        Map.of("command exited with status 52", 52, "command terminated with signal SIGKILL", 137,
                "command terminated with signal 34", 162, "agent removed", -1).forEach((message, code) ->
                Check.equal(code, new TaskStatus(Json.object("message", message)).exitCode().orElse(-1)));
    }

    static void typedFieldsOverrideTheMessage() {
        Json status = Json.object("message", "command exited with status 7");
        Map.of("{\"exit_code\":52}", 52, "{\"signal\":9}", 137, "{}", -1).forEach((outcome, code) -> {
            TaskStatus typed = new TaskStatus(status.with("tepui_outcome", Json.parse(outcome)));
            Check.equal(code, typed.exitCode().orElse(-1));
        });
        Check.equal("UNCLASSIFIED", LegacyText.resolveErrorClass("UNCLASSIFIED", "framework failed over"));
        Check.equal("FRAMEWORK_FAILED_OVER", LegacyText.resolveErrorClass("", "framework failed over"));
    }

    private static HttpResponse response(String header, String body) throws IOException {
        String text = "HTTP/1.1 200 OK\r\n" + header + "\r\n\r\n" + body;
        return new HttpResponse(new ByteArrayInputStream(text.getBytes(StandardCharsets.UTF_8)));
    }
}
