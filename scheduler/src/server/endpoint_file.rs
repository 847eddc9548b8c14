//! The file `endpoint.json` in the work directory, which lists the addresses of a running master.

use tepui_std_ext::fs::{AtomicWrite, Durability};
use tepui_views::cluster::MasterEndpoint;

use super::Addresses;
use super::error::ServerError;
use crate::config::Config;

/// Creates the working directory and removes the `endpoint.json` of a previous run.
pub(super) fn prepare_work_dir(config: &Config) -> Result<(), ServerError> {
    let path = &config.work_dir;
    std::fs::create_dir_all(path).map_err(|source| ServerError::File {
        what: "create",
        path: path.clone(),
        source,
    })?;

    let endpoint = path.join("endpoint.json");
    match std::fs::remove_file(&endpoint) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(ServerError::File { what: "remove", path: endpoint, source })
        }
        _ => Ok(()),
    }
}

/// Writes `endpoint.json` atomically, so that other processes on this host can find the listen addresses.
pub(super) fn write_endpoint(config: &Config, addresses: &Addresses) -> Result<(), ServerError> {
    let text = serde_json::json!(MasterEndpoint {
        api: addresses.api.to_string(),
        peer: addresses.peer.to_string(),
        pid: std::process::id(),
    });

    let path = config.work_dir.join("endpoint.json");
    AtomicWrite::new(&path)
        .durability(Durability::Volatile)
        .write(format!("{text}\n").as_bytes())
        .map_err(|source| ServerError::File { what: "write", path, source })
}
