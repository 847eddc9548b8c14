//! Marathon apps and the jobs that they become.

use super::*;
use crate::job_file::JobFile;

fn assert_converts(app: &str, expected: &str, warned: &[&str]) {
    let imported = import(app).unwrap();
    let encode = |text| JobFile::parse(text).unwrap().spec.encode();
    assert_eq!(encode(&imported.job_file), encode(expected));
    let paths: Vec<_> = imported.warnings.iter().map(|warning| warning.split_once(':').unwrap().0).collect();
    assert_eq!(paths, warned);
}

#[test]
fn a_docker_app_is_converted_and_the_rest_is_named() {
    let expected = r#"
        name = "shop-web"
        kind = "service"
        count = 2
        image = "nginx:1.27"
        network = "bridge"
        ports = ["http"]
        container_ports.http = 80
        resources = { cpus = 0.5, mem = 256 }
        env.MODE = "production"
        secrets = ["shop-db,env=DB_PASSWORD"]
        volumes = [{ host_path = "/srv/shop", path = "/usr/share/nginx/html", read_only = true }]
        health = { http = "/", port = "http", interval = "5s", timeout = "20s", grace_period = "5m" }
        constraints = ["rack =~ r[12]"]
        max_per_agent = 1"#;
    let warned = ["container.portMappings.0.servicePort", "dependencies.0", "secrets.db"];
    assert_converts(include_str!("../../../../examples/jobs/marathon.json"), expected, &warned);
}

#[test]
fn an_api_response_gets_marathons_defaults() {
    let app = r#"{"app": {"id": "a", "cmd": "echo \"'\n", "args": null, "instances": 0, "tasksRunning": 1, "x/y": 0,
        "uris": ["/a"], "fetch": [{"uri": "/a"}], "container": {"volumes": [
            {"containerPath": "/db", "hostPath": "data"}, {"containerPath": "data", "persistent": {"size": 5}}]}}}"#;
    let expected = r#"
        name = "a"
        kind = "service"
        count = 0
        command = "echo \"'\n"
        ports = ["port0"]
        fetch = ["/a"]
        resources.cpus = 1
        persistent_volumes = [{ path = "data", size = 5, mount = "/db" }]"#;
    assert_converts(app, expected, &["container.volumes.1", "x~1y"]);
}

#[test]
fn required_ports_readiness_and_shared_memory_are_converted() {
    let app = r#"{"id": "db", "requirePorts": true, "portDefinitions": [{"name": "api", "port": 9200}],
        "readinessChecks": [{"portName": "api", "path": "/ready"}],
        "container": {"docker": {"image": "db", "parameters": [{"key": "shm-size", "value": "1g"}]}}}"#;
    let expected = r#"
        name = "db"
        kind = "service"
        image = "db"
        shm_size = 1024
        fixed_ports.api = 9200
        resources.cpus = 1
        readiness = { port = "api", http = "/ready", interval = "30s", timeout = "10s" }"#;
    assert_converts(app, expected, &["readinessChecks.0"]);
}

#[test]
fn groups_and_pods_are_rejected() {
    for text in ["[]", "1", r#"{"id": "a", "apps": []}"#, r#"{"id": "a", "containers": []}"#] {
        assert!(matches!(import(text), Err(ImportError::NotAnApp)), "{text}");
    }
}
