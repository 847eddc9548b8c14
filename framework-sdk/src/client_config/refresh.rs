//! Automatic update of the addresses in a client file, when a leader names a master that the file lacks.
//!
//! Only that list changes: comments, mode and owner stay. Other addresses may be aliases, so they are kept too.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::PathBuf;

use tepui_std_ext::fs::{AtomicWrite, ExistingTemp, parent_dir};
use toml::de::DeTable;

use super::{ClientConfig, ClientFile};
use crate::master_detector::authority;

/// Number of addresses that are kept although the leader does not name them.
const MAX_UNLISTED: usize = 8;

/// The context that a configuration's addresses came from.
#[derive(Clone)]
pub(super) struct ContextSource {
    pub(super) path: PathBuf,
    pub(super) name: String,
}

impl ClientConfig {
    /// Stores the masters that a client has learned through the addresses `contacted`. Blocks if the file changes.
    pub(crate) fn store_masters(&self, contacted: &[String], learned: &[String]) {
        let Some(source) = &self.source else { return };

        // Other addresses may lead to a restored copy of the cluster, which has the same CA.
        let is_listed = |address: &String| self.masters.iter().any(|listed| authority(listed) == address);
        if contacted.iter().all(is_listed)
            && !learned.iter().all(is_listed)
            && let Err(error) = source.update(self, learned)
        {
            tracing::debug!(%error, path = %source.path.display(), "failed to update the client file");
        }
    }
}

impl ContextSource {
    fn update(&self, config: &ClientConfig, learned: &[String]) -> io::Result<()> {
        let path = self.path.canonicalize()?;
        let metadata = fs::metadata(&path)?;
        if !metadata.is_file() || metadata.permissions().readonly() {
            return Ok(());
        }

        // `tepui context` takes the same lock. NFS cannot lock a directory.
        let dir = File::open(parent_dir(&path))?;
        if matches!(dir.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Ok(());
        }

        let file = ClientFile::read(&path).map_err(io::Error::other)?;
        let context = file.context(Some(&self.name)).map_err(io::Error::other)?;
        let is_same_cluster = Some(context.ca_cert.as_str()) == config.ca_cert()
            && context.masters.iter().any(|master| config.masters.contains(master));
        if !is_same_cluster || learned.iter().all(|master| context.masters.contains(master)) {
            return Ok(());
        }

        let text = self.replace_masters(&fs::read_to_string(&path)?, merge(&context.masters, learned));
        let text = text.ok_or(io::ErrorKind::InvalidData)?;
        let temp_path = path.with_added_extension(tepui_tls::random_id());
        let write =
            AtomicWrite::new(&path).temp_path(temp_path).existing_temp(ExistingTemp::Reject).mode(0o600);
        write.write_with(|file| {
            fchown(&*file, Some(metadata.uid()), Some(metadata.gid()))?;
            file.set_permissions(metadata.permissions())?;
            file.write_all(text.as_bytes())
        })?;
        Ok(())
    }

    fn replace_masters(&self, text: &str, masters: Vec<String>) -> Option<String> {
        let document = DeTable::parse(text).ok()?;
        let contexts = document.get_ref().get("contexts")?.get_ref();
        let span = contexts.get(self.name.as_str())?.get_ref().get("masters")?.span();
        Some(format!("{}{}{}", text.get(..span.start)?, toml::Value::from(masters), text.get(span.end..)?))
    }
}

fn merge(stored: &[String], learned: &[String]) -> Vec<String> {
    let mut unlisted: Vec<_> = stored.iter().filter(|master| !learned.contains(master)).collect();
    // A name is more likely to be an alias.
    unlisted.sort_by_key(|master| master.parse::<SocketAddr>().is_ok());
    learned.iter().chain(unlisted.into_iter().take(MAX_UNLISTED)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn only_the_addresses_of_a_writable_file_change_and_only_through_its_own_masters() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        let render = |masters| {
            format!(
                "\u{feff}# Café\r\n[contexts.'a.b']\r\nmasters = {masters} # all\r\nca_cert = 'c'\r\ntoken = 't'"
            )
        };
        let before = render("[\r\n'192.0.2.1:1', 'alias:1']");
        let after = render(r#"["192.0.2.2:1", "alias:1", "192.0.2.1:1"]"#);
        fs::write(&path, &before).unwrap();

        let config = ClientConfig {
            masters: vec!["192.0.2.1:1".into(), "alias:1".into()],
            ca_cert: Some("c".into()),
            source: Some(Box::new(ContextSource { path: path.clone(), name: "a.b".into() })),
            ..ClientConfig::default()
        };
        for (contacted, mode, expected) in
            [("copy:1", 0o640, &before), ("alias:1", 0o440, &before), ("alias:1", 0o640, &after)]
        {
            fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            config.store_masters(&[contacted.into()], &["192.0.2.2:1".into()]);

            assert_eq!(fs::read_to_string(&path).unwrap(), *expected);
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, mode);
        }
    }
}
