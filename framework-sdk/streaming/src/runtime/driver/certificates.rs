//! Publishes the validity of the certificates that a stream presents, so that the masters can warn before they expire.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tepui_tls::CertificateInfo;

use crate::language::job::{Job, load_password};
use crate::storage::register::RegisterStore;

/// Key of the register with each certificate's validity, by the section of the job file that names it.
const CERTIFICATES_KEY: &str = "certificates";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the register up to date. Readers trust it only for the running generation.
pub(super) async fn report_certificates(job: &Job, store: &impl RegisterStore) -> Infallible {
    let mut current = BTreeMap::new();
    let mut reported = BTreeMap::new();

    // A receiver keeps the certificate that it started with, while a client reads its own for each connection.
    if let Some(receiver) = job.source.receiver()
        && let Some(files) = &receiver.tls
    {
        current.extend(read_validity(&files.cert).await.map(|validity| ("source", validity)));
    }

    loop {
        for (section, path) in list_client_certificates(job) {
            current.extend(read_validity(path).await.map(|validity| (section, validity)));
        }
        if current != reported
            && store.note(CERTIFICATES_KEY, json!(current).to_string().into_bytes()).await.is_ok()
        {
            reported.clone_from(&current);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn list_client_certificates(job: &Job) -> Vec<(&'static str, &Path)> {
    let mut clusters = Vec::new();
    let mut registries = Vec::new();
    if let Some(topic) = job.source.kafka() {
        clusters.push(("source", &topic.cluster));
        registries.extend(topic.decoding.registry.as_ref().map(|registry| ("source.registry", registry)));
    }
    if let Some(target) = job.sink.kafka() {
        clusters.push(("sink", &target.cluster));
        registries.extend(target.avro.as_ref().map(|avro| ("sink.registry", &avro.registry)));
    }

    let mut paths = Vec::new();
    for (section, cluster) in clusters {
        paths.extend(cluster.client_certificate.as_ref().map(|files| (section, files.cert.as_path())));
    }
    for (section, registry) in registries {
        paths.extend(registry.identity.as_ref().map(|(chain, _)| (section, chain.as_path())));
    }
    paths
}

/// The connector itself reports a file that is unreadable.
async fn read_validity(path: &Path) -> Option<Value> {
    let info = CertificateInfo::from_pem(&load_password(path).await.ok()?).ok()?;
    Some(json!({ "start_ms": info.not_before * 1000, "end_ms": info.not_after * 1000 }))
}
