//! Separation of tenants: finds the submitters that share a Unix user, and the agents that cannot keep them apart.

use std::collections::BTreeMap;

use tepui_http::join::UserSupport;
use tepui_proto::role_user;
use tepui_scheduler_core::registry::{Preset, SecurityState, UserRecord};

use crate::node::Node;
use crate::security::messages::SharedUnixUser;

/// Maximum number of names in a sentence.
const MAX_NAMES: usize = 10;

pub(super) fn list_submitters(state: &SecurityState) -> impl Iterator<Item = &UserRecord> {
    state.users.values().map(|user| &**user).filter(|user| user.preset() == Preset::Submitter)
}

/// Lists the Unix users that several submitters may run as.
pub(super) fn list_shared_users(state: &SecurityState) -> Vec<SharedUnixUser> {
    let mut sharers: BTreeMap<&str, BTreeMap<&str, &UserRecord>> = BTreeMap::new();
    for user in list_submitters(state) {
        for unix_user in &user.unix_users {
            sharers.entry(unix_user).or_default().insert(&user.name, user);
        }
    }

    let shared = sharers.into_iter().filter(|(_, users)| users.len() > 1);
    let described = shared.map(|(unix_user, users)| SharedUnixUser {
        unix_user: unix_user.to_owned(),
        principals: users.keys().map(|name| (*name).to_owned()).collect(),
        across_roles: users.values().zip(users.values().skip(1)).any(|(a, b)| !a.has_same_roles(&b.roles)),
    });
    described.collect()
}

/// Returns what keeps the tasks of a user or team from being separate from those of other roles.
pub(super) fn check_principal(node: &Node, name: &str) -> Vec<String> {
    let latest = node.applied_state.latest();
    let state = &latest.registry.security;
    let Some(user) = list_submitters(state).find(|user| user.name == name) else { return Vec::new() };

    let mut warnings = Vec::new();
    for shared in list_shared_users(state) {
        if shared.across_roles && user.unix_users.contains(&shared.unix_user) {
            warnings.push(format!(
                "{} share the Unix user {} although their roles differ, so their tasks can read each other's \
                 secrets and files",
                join_names(&shared.principals),
                shared.unix_user
            ));
        }
    }
    warnings.extend(check_agents(node, &[user]));
    warnings
}

/// Returns the warnings about the agents that have contacted this leader, as far as they concern these submitters.
pub(super) fn check_agents(node: &Node, submitters: &[&UserRecord]) -> Vec<String> {
    let latest = node.applied_state.latest();
    let mut hosts: BTreeMap<Option<UserSupport>, Vec<String>> = BTreeMap::new();
    for (id, link) in &node.security.activity().links {
        if let Some(host) = latest.registry.security.hosts.get(id.as_str())
            && latest.registry.agents.contains_key(link.agent_id.as_str())
        {
            hosts.entry(link.user_support).or_default().push(host.hostname.clone());
        }
    }
    hosts.iter().filter_map(|(support, hosts)| describe_agents(*support, hosts, submitters)).collect()
}

pub(super) fn describe_agents(
    support: Option<UserSupport>,
    hosts: &[String],
    submitters: &[&UserRecord],
) -> Option<String> {
    let mut unix_users = submitters.iter().flat_map(|user| &user.unix_users);
    let has_role_user = unix_users.any(|name| role_user::parse_uid(name).is_some());

    let problem = match support {
        Some(UserSupport::Shared) if !submitters.is_empty() => {
            "run all tasks as one Unix user, so tasks can read each other's secrets and files; run them as \
             root, without --switch-user=false"
        }
        Some(UserSupport::Unnamed) if has_role_user => {
            "cannot mount, so a Unix user tepui-UID has no name there, which Spark and Flink need; create \
             each with `useradd --uid UID tepui-UID`"
        }
        None if has_role_user => {
            "are of an earlier release, and fail the tasks of a Unix user tepui-UID, or run them as their own \
             user if that is not root; upgrade them, or run `useradd --uid UID tepui-UID` there"
        }
        _ => return None,
    };
    Some(format!("the agents on {} {problem}", join_names(hosts)))
}

pub(super) fn join_names(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
