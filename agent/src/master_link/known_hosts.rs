//! Keeps the IP addresses of the masters' names on disk, for an agent that restarts while the name server is down.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tepui_std_ext::fs::AtomicWrite;
use tepui_tls::resolver;
use tokio::sync::watch;

use super::detector::LeaderView;

/// Restores the addresses, which the first successful lookups replace. A missing or damaged file only costs a lookup.
pub(crate) fn load_known_hosts(path: &Path) {
    resolver::import(&fs::read_to_string(path).unwrap_or_default());
}

/// Stores changed addresses whenever a master's stream opens or ends. Runs as long as the detector does.
pub(super) async fn store_changes(
    path: PathBuf,
    masters: watch::Receiver<Vec<String>>,
    mut view: watch::Receiver<LeaderView>,
) {
    let mut stored = String::new();
    while view.changed().await.is_ok() {
        let current = export(&masters);
        if current == stored {
            continue;
        }

        let target = path.clone();
        let content = current.clone();
        let written =
            tokio::task::spawn_blocking(move || AtomicWrite::new(&target).write(content.as_bytes())).await;
        match written.map_err(io::Error::other).flatten() {
            Ok(()) => stored = current,
            Err(error) => tracing::warn!(%error, "failed to store the addresses of the masters"),
        }
    }
}

fn export(masters: &watch::Receiver<Vec<String>>) -> String {
    resolver::export(masters.borrow().iter().map(String::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_addresses_of_current_masters_are_loaded_and_stored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("known_hosts");
        fs::write(&path, "kept.test=192.0.2.1,damaged,removed.test=192.0.2.2").unwrap();
        load_known_hosts(&path);

        let masters = watch::Sender::new(vec!["kept.test:5050".to_owned()]);
        let view = watch::Sender::new(LeaderView::default());
        let storing = store_changes(path.clone(), masters.subscribe(), view.subscribe());
        view.send_modify(|view| view.open_streams = 1);
        drop(view);

        storing.await;
        assert_eq!(fs::read_to_string(&path).unwrap(), "kept.test=192.0.2.1");
    }
}
