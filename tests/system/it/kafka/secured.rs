//! Jobs against an Apache Kafka with client certificates and OAuth. `secured.py` starts the servers, and checks the
//! results with `confluent-kafka` and Kafka's consumer group tool.

use std::path::{Path, PathBuf};

use tepui_testkit::{child_process, require_found};

use crate::TEPUI;

#[test]
#[ignore = "needs Apache Kafka, and `confluent-kafka` in $TEPUI_PYTHON; `.ci/full kafka` runs it"]
fn a_secured_apache_kafka_works_with_other_clients() {
    let configured = std::env::var_os("TEPUI_KAFKA_DIR").map(PathBuf::from);
    let installed = Path::new(TEPUI).ancestors().skip(2).take(2).map(|dir| dir.join("kafka"));
    let kafka = configured.into_iter().chain(installed).find(|dir| dir.join("lib").is_dir());
    let Some(kafka) = require_found("Apache Kafka (.ci/kafka)", kafka) else { return };

    let python = std::env::var_os("TEPUI_PYTHON").unwrap_or_else(|| "python3".into());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("system/it/kafka/secured.py");
    let output = child_process::command(python).arg("-B").arg(script).arg(TEPUI).arg(kafka).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
