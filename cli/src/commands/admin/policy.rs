//! `tepui policy`: shows and changes which roles are preemptible, and their bounds on the masters' stores.

use std::process::ExitCode;

use anyhow::Context;
use serde::Serialize;
use serde_json::{Map, Value, json};
use tepui_proto::size;
use tepui_proto::tepui::operator::{RolePolicy, RolePolicyStatus};
use tepui_views::actions::ActionRequest;

use super::roles::change_on_leader;
use crate::args::ClientArgs;
use crate::output::{self, Table};

const MIB: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  tepui policy
  tepui policy set batch --preemptible true
  tepui policy set web --drivers 50 --artifact-size 2GiB
  tepui policy set web --drivers default
  tepui policy remove web"
)]
pub(crate) struct PolicyArgs {
    #[command(subcommand)]
    action: Option<PolicyAction>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Subcommand)]
enum PolicyAction {
    /// Change parts of a role's policy. The others stay as they are.
    #[command(override_usage = "tepui policy set [OPTIONS] <ROLE>")]
    Set {
        /// Top-level role. Its policy also covers the roles below it.
        role: String,
        #[command(flatten)]
        changes: PolicyChanges,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Return a role to the defaults.
    Remove {
        /// Top-level role.
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct PolicyChanges {
    /// Allow the eviction of the role's tasks, even of those that are not labelled preemptible.
    #[arg(long, value_name = "BOOL")]
    preemptible: Option<bool>,
    /// Allow other roles to publish routes that overlap this role's [default: true only while security is off].
    #[arg(long, value_name = "BOOL")]
    shared_routes: Option<bool>,
    /// Bound on drivers that have not terminated or that retain their registers, or `default`.
    #[arg(long, value_parser = parse_count, value_name = "COUNT")]
    drivers: Option<Bound>,
    /// Bound on the size of registers beyond the first 5 MiB of each driver, or `default`.
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    register_size: Option<Bound>,
    /// Bound on the number of files that the role's submitters upload, or `default`.
    #[arg(long, value_parser = parse_count, value_name = "COUNT")]
    artifacts: Option<Bound>,
    /// Bound on the size of those files, or `default`.
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    artifact_size: Option<Bound>,
    /// Bound on the size of the checkpoints that the masters keep, or `default`.
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    checkpoint_size: Option<Bound>,
}

/// A new bound. `None` selects the default.
#[derive(Clone, Copy, Debug)]
struct Bound(Option<u64>);

fn parse_count(text: &str) -> anyhow::Result<Bound> {
    if text == "default" {
        return Ok(Bound(None));
    }
    Ok(Bound(Some(text.parse().context("expected a whole number, or `default`")?)))
}

fn parse_size(text: &str) -> anyhow::Result<Bound> {
    if text == "default" {
        return Ok(Bound(None));
    }
    Ok(Bound(Some(size::parse(text)?)))
}

impl PolicyChanges {
    /// Returns only the named parts, with null for a default.
    fn to_json(&self) -> Map<String, Value> {
        let bound = |bound: Option<Bound>| bound.map(|bound| json!(bound.0));
        let parts = [
            ("preemptible", self.preemptible.map(Value::from)),
            ("shared_routes", self.shared_routes.map(Value::from)),
            ("max_drivers", bound(self.drivers)),
            ("max_register_bytes", bound(self.register_size)),
            ("max_artifacts", bound(self.artifacts)),
            ("max_artifact_bytes", bound(self.artifact_size)),
            ("max_checkpoint_bytes", bound(self.checkpoint_size)),
        ];
        parts.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
    }

    fn apply(&self, old: RolePolicy) -> RolePolicy {
        let change = |new: Option<Bound>, old| new.map_or(old, |bound| bound.0);
        RolePolicy {
            preemptible: self.preemptible.or(old.preemptible),
            shared_routes: self.shared_routes.or(old.shared_routes),
            max_drivers: change(self.drivers, old.max_drivers),
            max_register_bytes: change(self.register_size, old.max_register_bytes),
            max_artifacts: change(self.artifacts, old.max_artifacts),
            max_artifact_bytes: change(self.artifact_size, old.max_artifact_bytes),
            max_checkpoint_bytes: change(self.checkpoint_size, old.max_checkpoint_bytes),
            role: old.role,
        }
    }
}

pub(crate) async fn run(args: PolicyArgs) -> anyhow::Result<ExitCode> {
    let Some(action) = &args.action else { return list(&args.client).await };
    let (PolicyAction::Set { role, client: flags, .. } | PolicyAction::Remove { role, client: flags }) =
        action;
    let client = flags.client()?;

    let describe_failure = || format!("set the policy of {role}");
    let mut is_set = false;
    let mut policy = RolePolicy { role: Some(role.clone()), ..RolePolicy::default() };
    if let PolicyAction::Set { changes, .. } = action {
        let statuses = client.get_role_policies().await.context("get the current policy")?;
        let current = statuses.into_iter().filter_map(|status| status.policy).find(|old| old.role() == role);
        policy = changes.apply(current.unwrap_or(policy));
        let mut request = ActionRequest::new("set_policy", "role", role, None);
        request.policy = Some(changes.to_json());
        is_set = change_on_leader(flags, &request).await.with_context(describe_failure)?;
    }

    let result = to_json(&policy);
    if !is_set {
        client.set_role_policy(policy).await.with_context(describe_failure)?;
    }
    output::confirm(flags.output, &result, &format!("role {role}: policy updated"))?;
    Ok(ExitCode::SUCCESS)
}

async fn list(flags: &ClientArgs) -> anyhow::Result<ExitCode> {
    let statuses = flags.client()?.get_role_policies().await.context("get the policies")?;
    let mut table = Table::new(
        ["ROLE", "PREEMPTIBLE", "ROUTES", "DRIVERS", "REGISTERS", "FILES", "FILE SIZE", "CHECKPOINTS"],
        "no role has a policy, a driver or a submitter",
    );

    let format_count = |count: u64| count.to_string();
    let format_size = |bytes: u64| match bytes {
        1..MIB => format!("{} KiB", bytes.div_ceil(1 << 10)),
        _ => output::megabytes(bytes as f64 / MIB as f64),
    };
    let mut objects = Vec::new();
    for status in &statuses {
        let policy = status.effective.clone().unwrap_or_default();
        table.row([
            policy.role().to_owned(),
            if policy.preemptible() { "yes" } else { "no" }.to_owned(),
            if policy.shared_routes() { "shared" } else { "exclusive" }.to_owned(),
            format_usage(status.drivers(), policy.max_drivers, format_count),
            format_usage(status.register_bytes(), policy.max_register_bytes, format_size),
            format_usage(status.artifacts(), policy.max_artifacts, format_count),
            format_usage(status.artifact_bytes(), policy.max_artifact_bytes, format_size),
            format_usage(status.checkpoint_bytes(), policy.max_checkpoint_bytes, format_size),
        ]);
        objects.push(status_to_json(status, &policy));
    }

    output::print(flags.output, &objects, || table.render())?;
    Ok(ExitCode::SUCCESS)
}

fn format_usage(used: u64, bound: Option<u64>, format: impl Fn(u64) -> String) -> String {
    match bound {
        Some(bound) => format!("{} of {}", format(used), format(bound)),
        None => format(used),
    }
}

fn status_to_json(status: &RolePolicyStatus, effective: &RolePolicy) -> Value {
    #[derive(Serialize)]
    struct PolicyWithUse {
        #[serde(flatten)]
        policy: Value,
        used: Value,
    }

    let used = json!({
        "drivers": status.drivers(),
        "register_bytes": status.register_bytes(),
        "artifacts": status.artifacts(),
        "artifact_bytes": status.artifact_bytes(),
        "checkpoint_bytes": status.checkpoint_bytes(),
    });
    json!(PolicyWithUse { policy: to_json(effective), used })
}

fn to_json(policy: &RolePolicy) -> Value {
    json!({
        "role": policy.role(),
        "preemptible": policy.preemptible(),
        "shared_routes": policy.shared_routes,
        "max_drivers": policy.max_drivers,
        "max_register_bytes": policy.max_register_bytes,
        "max_artifacts": policy.max_artifacts,
        "max_artifact_bytes": policy.max_artifact_bytes,
        "max_checkpoint_bytes": policy.max_checkpoint_bytes,
    })
}
