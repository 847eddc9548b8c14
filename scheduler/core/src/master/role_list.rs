//! Enforcement of the static role list (`--roles`).
//!
//! As in Mesos, only framework subscriptions, quotas and weights are checked. Existing reservations are not.

use tepui_proto::role;

use super::core::Master;
use crate::validation::Rejection;

impl Master {
    /// Rejects roles that are not on the list, if one is configured.
    ///
    /// # Errors
    /// Returns a rejection that names the field and the first unlisted role.
    pub(super) fn validate_listed_roles<'a>(
        &self,
        field: &str,
        roles: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), Rejection> {
        let Some(listed) = &self.config.roles else { return Ok(()) };
        let mut roles = roles.into_iter();
        match roles.find(|name| *name != role::ANY && !listed.contains(*name)) {
            Some(name) => Err(Rejection::new(format!(
                "'{field}' names role '{name}', which is not on the list of roles that this cluster allows (--roles)"
            ))),
            None => Ok(()),
        }
    }
}
