//! What a host without credentials gets from every route of a secure master and agent.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use reqwest::Method;
use tepui::cluster::{Options, Placement};
use tepui_tests::chaos::isolation;
use tepui_tests::harness;
use tokio::process::Command;

use crate::harness::{TEPUI, https, run};

/// Set when this test runs again inside its own namespaces.
const ISOLATED_VARIABLE: &str = "SECURITY_TEST_ISOLATED";
const SERVERS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const NETWORK_SETUP: &str = "
    mkdir -p /run/netns; mount -t tmpfs none /run/netns; ip netns add servers
    ip link add outside type veth peer name inside netns servers
    ip addr add 192.0.2.2/24 dev outside; ip link set outside up; ip link set lo up
    ip -n servers addr add 192.0.2.1/24 dev inside; ip -n servers link set inside up; ip -n servers link set lo up
    exec \"$@\"";

const MASTER_PLAIN: &str =
    "/health /version /tepui/v1/security/policy /tepui/v1/health/leader /tepui/v1/health/ready";
const MASTER_TLS: &str = "/help /redirect /tepui/v1/masters / /tepui/assets/app.css /tepui/assets/app.js \
    /tepui/assets/modules /tepui/v1/auth/session /tepui/v1/openapi.json /tepui/v1/schemas";
const AGENT: &str = "/health /version /help /tepui/v1/health/ready";
/// Routes whose credentials are in the request's body. They can reject a method or a body first.
const ENROLLMENT: [&str; 3] =
    ["/tepui/v1/security/join", "/tepui/v1/security/renew", "/tepui/v1/security/admin"];

/// Returns the paths on which some request is not refused.
async fn find_open(base: &str, paths: &[impl AsRef<str>]) -> anyhow::Result<BTreeSet<String>> {
    let (http, mut open) = (https()?, BTreeSet::new());
    for path in paths {
        let path = format!("/{}", path.as_ref().trim_start_matches('/'));
        for method in [Method::GET, Method::POST, Method::PUT, Method::DELETE] {
            for token in [None, Some("unknown")] {
                let mut request = http.request(method.clone(), format!("{base}{path}"));
                if let Some(token) = token {
                    request = request.bearer_auth(token).header("tepui-cluster-secret", token);
                    request =
                        request.header("tepui-driver-token", token).header("tepui-register-token", token);
                }
                let status =
                    request.header("content-type", "application/json").send().await?.status().as_u16();
                if !(matches!(status, 401 | 403 | 405)
                    || status == 400 && ENROLLMENT.contains(&path.as_str()))
                {
                    open.insert(path.clone());
                }
            }
        }
    }
    Ok(open)
}

#[tokio::test]
async fn only_the_documented_routes_are_open() -> anyhow::Result<()> {
    let placements = if std::env::var_os(ISOLATED_VARIABLE).is_some() {
        let wrapper = ["nsenter", "--net=/run/netns/servers", "--"].map(str::to_owned).to_vec();
        vec![Placement { listen: SERVERS, advertised: SERVERS, wrapper, environment: Vec::new() }; 2]
    } else if !isolation::require_support() {
        Vec::new()
    } else {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-ec", NETWORK_SETUP, "sh"]).arg(std::env::current_exe()?);
        command.env(ISOLATED_VARIABLE, "1");
        let output = run(command, &["--exact", "outsider::only_the_documented_routes_are_open"]).await?;
        assert!(output.contains(" 1 passed"), "{output}");
        return Ok(());
    };
    let test = harness::start(Options { secure: true, placements, ..harness::options(TEPUI, 1, 1) }).await?;
    let (master, agent) = (&test.cluster.masters()[0], &test.cluster.agents()[0]);
    let (master_paths, agent_paths) = (tepui_scheduler::route_paths(), tepui_agent::route_paths());
    let manual = include_str!("../../../docs/operations/security.md");
    for (open, expected) in [
        (find_open(&format!("http://{master}"), &master_paths).await?, MASTER_PLAIN),
        (
            find_open(&format!("https://{master}"), &master_paths).await?,
            &format!("{MASTER_PLAIN} {MASTER_TLS}"),
        ),
        (find_open(&format!("http://{agent}"), &agent_paths).await?, AGENT),
        (find_open(&format!("https://{agent}"), &agent_paths).await?, AGENT),
    ] {
        assert_eq!(open, expected.split(' ').map(str::to_owned).collect());
        assert!(
            open.iter().all(|path| manual.contains(&format!("`{path}`"))),
            "not all documented: {open:?}"
        );
    }
    Ok(())
}
