//! The passwords and ACLs in effect, which a running master can replace.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use tepui_proto::basic::Credentials;

use super::{Acls, Security, SecurityError};

const MAX_ACL_VERSIONS: usize = 1024;

/// Every distinct version of the ACLs. None is freed, so that a decision borrows its rules without a lock.
pub(super) struct AclVersions {
    versions: Vec<OnceLock<Arc<Acls>>>,
    current: AtomicUsize,
}

impl AclVersions {
    pub(super) fn new(first: Arc<Acls>) -> Self {
        let mut versions = vec![OnceLock::from(first)];
        versions.resize_with(MAX_ACL_VERSIONS, OnceLock::new);
        Self { versions, current: AtomicUsize::new(0) }
    }
}

impl Security {
    pub(crate) fn acls(&self) -> Option<&Acls> {
        let AclVersions { versions, current } = self.acls.as_ref()?;
        Some(versions[current.load(Ordering::Acquire)].get().expect("a version is set before it is current"))
    }

    pub(crate) fn set_acls(&self, acls: &Arc<Acls>) -> Result<(), SecurityError> {
        let AclVersions { versions, current } =
            self.acls.as_ref().ok_or(SecurityError::Usage("adding --acls requires a restart"))?;
        let index = versions.iter().position(|version| version.get_or_init(|| acls.clone()) == acls);
        let index = index.ok_or(SecurityError::Usage("--acls has changed too often; restart the master"))?;
        current.store(index, Ordering::Release);
        Ok(())
    }

    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        self.credentials.load_full()
    }

    pub(crate) fn note_password_user(&self, principal: &str) {
        if !self.password_users.load().contains(principal) {
            self.password_users.rcu(|users| &**users | &[principal.to_owned()].into());
        }
    }

    /// Returns whether a principal has used a password on this master, and is no longer listed.
    pub(crate) fn is_removed(&self, principal: &str) -> bool {
        self.password_users.load().contains(principal) && !self.credentials().contains(principal)
    }

    /// Replaces the passwords, and ends the streams of principals that are no longer listed.
    pub(crate) fn set_credentials(&self, credentials: Credentials) {
        self.credentials.store(Arc::new(credentials));
        self.restrictions.send_replace(());
    }
}
