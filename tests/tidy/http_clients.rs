//! Rule for network clients: product code builds them with the factory and the verifiers of `tepui-tls`.

use std::path::Path;

use crate::files;

/// Text that bypasses or overrides the policies of the factory.
const BYPASSES: [&str; 12] = [
    "Client::builder()",
    "Client::new()",
    "reqwest::Client::default()",
    "ClientBuilder::new()",
    "reqwest::get(",
    "ReqwestConnector",
    ".no_proxy()",
    ".tls_certs_",
    ".tls_backend_",
    "danger_accept_invalid",
    "ServerCertVerifier",
    ".install_default()",
];

fn is_exempt(path: &Path) -> bool {
    let is_test = path.iter().any(|part| part == "tests" || part == "tests.rs" || part == "testing");
    is_test || path.starts_with("common/tls")
}

#[test]
fn http_clients_come_from_the_factory() {
    let mut found = Vec::new();
    for (path, text) in files("rs").iter().filter(|(path, _)| !is_exempt(path)) {
        for (index, line) in text.lines().take_while(|line| *line != "mod tests {").enumerate() {
            if BYPASSES.iter().any(|bypass| line.contains(bypass)) {
                found.push(format!("{}:{}: {}", path.display(), index + 1, line.trim()));
            }
        }
    }

    assert!(found.is_empty(), "use `tepui_tls::http::client_builder`:\n{}", found.join("\n"));
}
