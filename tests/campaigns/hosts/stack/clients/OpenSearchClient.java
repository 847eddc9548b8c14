import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Pattern;
import org.apache.hc.core5.http.HttpHost;
import org.opensearch.client.Request;
import org.opensearch.client.RestClient;

/** Writes each number as a document, or reads the documents. The protocol is described in client.rs. */
public final class OpenSearchClient {
    private static final long WRITE_INTERVAL_MS = 300;
    /** Every node has every shard, so no node must copy one while another is away. */
    private static final String INDEX = "{\"settings\": {\"number_of_replicas\": %d, \"max_result_window\": 100000}}";
    private static final Pattern ID = Pattern.compile("\"id\": ?(\\d+)");

    public static void main(String[] arguments) throws Exception {
        List<HttpHost> nodes = new ArrayList<>();
        for (String address : arguments[1].split(",")) {
            nodes.add(HttpHost.create(address));
        }

        try (RestClient client = RestClient.builder(nodes.toArray(HttpHost[]::new)).build()) {
            if (arguments[0].equals("write")) {
                write(client);
            } else {
                read(client);
            }
        }
    }

    private static void write(RestClient client) throws IOException, InterruptedException {
        send(client, "PUT", "/numbers?wait_for_active_shards=all", INDEX.formatted(client.getNodes().size() - 1));
        for (long id = 1; !Files.exists(Path.of("stop")); id++) {
            try {
                send(client, "PUT", "/numbers/_doc/" + id + "?timeout=10s", "{\"id\": " + id + "}");
                System.out.println(id);
            } catch (IOException error) {
                System.err.println(id + ": " + error);
            }
            Thread.sleep(WRITE_INTERVAL_MS);
        }
    }

    private static void read(RestClient client) throws IOException {
        send(client, "POST", "/numbers/_refresh", null);
        String path = "/numbers/_search?size=100000&allow_partial_search_results=false&filter_path=hits.hits._source";
        ID.matcher(send(client, "GET", path, null)).results().forEach(match -> System.out.println(match.group(1)));
    }

    private static String send(RestClient client, String method, String path, String body) throws IOException {
        Request request = new Request(method, path);
        request.setJsonEntity(body);
        byte[] response = client.performRequest(request).getEntity().getContent().readAllBytes();
        return new String(response, StandardCharsets.UTF_8);
    }
}
