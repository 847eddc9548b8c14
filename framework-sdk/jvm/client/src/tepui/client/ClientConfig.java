package tepui.client;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.SSLSocketFactory;
import javax.net.ssl.TrustManagerFactory;

/** The cluster's CA and the user's token, from the environment or the client file. A CA switches TLS on. */
final class ClientConfig {
    static final String CA_CERT = "TEPUI_CA_CERT";
    static final ClientConfig PLAIN = new ClientConfig("", "");
    /** Verified in place of the address. Only the certificates of masters have this name. */
    private static final String MASTER_NAME = "master.tepui";

    /** Empty if there is none. */
    final String token;
    private final SSLSocketFactory tls;

    private ClientConfig(String caCert, String token) {
        if (!token.matches("[!-~]*")) {
            throw new IllegalArgumentException("TEPUI_TOKEN or the token of the client file is not a valid token");
        } else if (caCert.isEmpty() && !token.isEmpty()) {
            throw new IllegalArgumentException("a token needs TLS; set " + CA_CERT + " or TEPUI_CLIENT_FILE");
        }
        this.token = token;
        this.tls = caCert.isEmpty() ? null : buildSocketFactory(caCert);
    }

    static ClientConfig load(List<String> masters, Map<String, String> variables) {
        Map<String, String> context = findContext(masters, variables);
        return new ClientConfig(get(variables, CA_CERT, get(context, "ca_cert", "")),
                get(variables, "TEPUI_TOKEN", get(context, "token", "")));
    }

    String scheme() {
        return tls == null ? "http" : "https";
    }

    /** Returns the socket to use, after the handshake if there is one. Closing the given socket aborts both. */
    Socket secure(Socket socket) throws IOException {
        if (tls == null) {
            return socket;
        }
        SSLSocket secured = (SSLSocket) tls.createSocket(socket, MASTER_NAME, socket.getPort(), true);
        SSLParameters parameters = secured.getSSLParameters();
        parameters.setEndpointIdentificationAlgorithm("HTTPS");
        secured.setSSLParameters(parameters);
        try {
            secured.startHandshake();
        } catch (SSLException e) {
            throw new IOException("TLS handshake failed; check the address and the CA: " + e.getMessage(), e);
        }
        return secured;
    }

    /** A file that no variable selects applies only to its own masters, and never to a task. */
    private static Map<String, String> findContext(List<String> masters, Map<String, String> variables) {
        String file = get(variables, "TEPUI_CLIENT_FILE", "");
        String name = get(variables, "TEPUI_CONTEXT", "");
        String directory = get(variables, "XDG_CONFIG_HOME", get(variables, "HOME", "") + "/.config");
        Path path = Path.of(file.isEmpty() ? directory + "/tepui/client.toml" : file);
        if (!file.isEmpty() || !name.isEmpty()) {
            return new ClientFile(path).context(name);
        } else if (variables.containsKey("MESOS_SANDBOX") || variables.containsKey(CA_CERT) || !Files.exists(path)) {
            return Map.of();
        }
        Map<String, String> context = new ClientFile(path).context("");
        return Collections.disjoint(masters, List.of(get(context, "masters", "").split(","))) ? Map.of() : context;
    }

    private static String get(Map<String, String> values, String name, String fallback) {
        String value = values.getOrDefault(name, "").strip();
        return value.isEmpty() ? fallback : value;
    }

    private static SSLSocketFactory buildSocketFactory(String pem) {
        try {
            KeyStore store = KeyStore.getInstance("JKS");
            store.load(null, null);
            String trimmed = pem.replaceAll("(?m)^[ \\t\\uFEFF]+|[ \\t]+$", "");
            var input = new ByteArrayInputStream(trimmed.getBytes(StandardCharsets.UTF_8));
            for (Certificate ca : CertificateFactory.getInstance("X.509").generateCertificates(input)) {
                store.setCertificateEntry("ca-" + store.size(), ca);
            }
            TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
            trust.init(store);
            SSLContext context = SSLContext.getInstance("TLSv1.3");
            context.init(null, trust.getTrustManagers(), null);
            return context.getSocketFactory();
        } catch (GeneralSecurityException | IOException e) {
            throw new IllegalArgumentException(CA_CERT + " or the client file's ca_cert is not a PEM certificate", e);
        }
    }
}
