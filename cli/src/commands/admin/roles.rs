//! `tepui roles`, `tepui quota` and `tepui weights`: show and change how roles share the cluster.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Deserialize;
use serde_json::{Value, json};
use tepui_proto::size;
use tepui_sdk::operator::Client;
use tepui_views::actions::{self, ACTIONS_PATH, ActionRequest};
use tepui_views::{Quantities, Verbatim};
use tepui_workloads::text::format_scalar;

use crate::api;
use crate::args::ClientArgs;
use crate::output::{self, Format, Table, quantity};
use crate::watch::WatchFlag;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// New amounts by resource name. `None` removes one.
type QuotaChanges = BTreeMap<String, Option<f64>>;

/// The response of the Mesos endpoint `/roles`.
#[derive(Deserialize)]
struct RoleList {
    roles: Vec<Verbatim<Role>>,
}

#[derive(Deserialize)]
struct Role {
    name: String,
    weight: f64,
    frameworks: Vec<String>,
    allocated: ResourceSummary,
    reserved: ResourceSummary,
    quota: Verbatim<Quota>,
}

#[derive(Default, Deserialize)]
struct Quota {
    guarantee: Quantities,
    limit: Quantities,
    consumed: ResourceSummary,
}

/// A number for each scalar resource, and a text for any other.
type ResourceSummary = BTreeMap<String, Value>;

/// Returns `role` or one of its ancestors, if that consumes more than its quota's limit.
pub(crate) async fn find_exceeded_quota(client: &Client, role: &str) -> anyhow::Result<Option<String>> {
    let list: RoleList = api::read(client, "/roles").await.context("get the roles")?;
    let is_exceeded = |quota: &Quota| {
        quota
            .limit
            .iter()
            .any(|(name, limit)| quota.consumed.get(name).and_then(Value::as_f64) > Some(*limit))
    };

    let roles = list.roles.into_iter().map(|entry| entry.view);
    let mut applicable =
        roles.filter(|own| own.name == role || tepui_proto::role::is_strict_subrole(role, &own.name));
    Ok(applicable.find(|own| is_exceeded(&own.quota.view)).map(|own| own.name))
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    watch: WatchFlag,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  tepui quota
  tepui quota set web --guarantee cpus:2 --limit 'cpus:8;mem:16GiB'
  tepui quota set web --limit mem:none
  tepui quota remove web"
)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    action: Option<QuotaAction>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, clap::Subcommand)]
enum QuotaAction {
    /// Change amounts of a role's quota. The others stay as they are.
    Set {
        /// Role name.
        role: String,
        /// Amounts to hold back for the role, such as `cpus:2;mem:4GiB`. The amount `none` removes one.
        #[arg(long, value_parser = parse_changes, value_name = "RESOURCES", required_unless_present = "limit")]
        guarantee: Option<QuotaChanges>,
        /// Amounts that the role may use at most, in the same form.
        #[arg(long, value_parser = parse_changes, value_name = "RESOURCES")]
        limit: Option<QuotaChanges>,
        /// Accept guarantees above the cluster's capacity, and limits below the role's consumption.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove all guarantees and limits of a role.
    Remove {
        /// Role name.
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  tepui weights
  tepui weights set web 2.5"
)]
pub(crate) struct WeightsArgs {
    #[command(subcommand)]
    action: Option<WeightsAction>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, clap::Subcommand)]
enum WeightsAction {
    /// Set the weight of a role.
    Set {
        /// Role name.
        role: String,
        /// Positive number. The fair share of a role is proportional to its weight, which is 1 unless set.
        weight: f64,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Listing {
    Roles,
    Quota,
    Weights,
}

pub(crate) async fn list(args: &ListArgs, listing: Listing) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let format = args.client.output;
    args.watch.print(format, &|| Box::pin(render(&client, listing, format))).await
}

async fn render(client: &Client, listing: Listing, format: Format) -> anyhow::Result<String> {
    let roles: RoleList = api::read(client, "/roles").await.context("get the roles")?;
    let mut table = match listing {
        Listing::Roles => Table::new(
            ["ROLE", "WEIGHT", "FRAMEWORKS", "ALLOCATED", "RESERVED", "GUARANTEE", "LIMIT"],
            "no roles",
        ),
        Listing::Quota => Table::new(["ROLE", "GUARANTEE", "LIMIT", "CONSUMED"], "no role has a quota"),
        Listing::Weights => Table::new(["ROLE", "WEIGHT"], "no roles"),
    };

    let mut objects = Vec::new();
    for Verbatim { view: role, json } in roles.roles {
        let Role { name, quota, .. } = role;
        let weight = quantity(role.weight);
        let [guarantee, limit] = [&quota.view.guarantee, &quota.view.limit].map(format_amounts);
        match listing {
            Listing::Roles => {
                let [allocated, reserved] = [role.allocated, role.reserved].map(format_summary);
                let frameworks = role.frameworks.len().to_string();
                objects.push(json);
                table.row([name, weight, frameworks, allocated, reserved, guarantee, limit]);
            }
            Listing::Quota if guarantee == "-" && limit == "-" => {}
            Listing::Quota => {
                objects.push(quota.json);
                table.row([name, guarantee, limit, format_summary(quota.view.consumed)]);
            }
            Listing::Weights => {
                objects.push(json!({"role": name, "weight": role.weight}));
                table.row([name, weight]);
            }
        }
    }

    output::render(format, &objects, || table.render())
}

fn format_summary(summary: ResourceSummary) -> String {
    let scalars = summary.into_iter().filter_map(|(name, amount)| Some((name, amount.as_f64()?)));
    format_amounts(&scalars.filter(|(_, amount)| *amount > 0.0).collect())
}

fn format_amounts(amounts: &Quantities) -> String {
    let amounts = amounts.iter().map(|(name, amount)| format_scalar(name, *amount));
    amounts.reduce(|all, amount| format!("{all};{amount}")).unwrap_or("-".to_owned())
}

/// Unlike a list of resources, a quota distinguishes an amount of zero from an absent one.
fn parse_changes(text: &str) -> anyhow::Result<QuotaChanges> {
    let mut changes = QuotaChanges::new();
    for item in text.trim().trim_end_matches(';').split(';') {
        let expected =
            || format!("'{item}' is not of the form cpus:2, mem:4GiB or gpus:none; separate them with ';'");
        let (name, amount) = item.split_once(':').with_context(expected)?;

        let amount = match (name.trim(), amount.trim()) {
            (_, "none") => None,
            ("cpu" | "memory" | "gpu", _) => {
                anyhow::bail!("the standard resources are cpus, mem, disk and gpus")
            }
            ("mem" | "disk", amount) => Some(size::parse_mib(amount)?),
            (_, amount) => Some(
                amount
                    .parse()
                    .ok()
                    .filter(|amount| (0.0..f64::MAX).contains(amount))
                    .with_context(expected)?,
            ),
        };
        anyhow::ensure!(changes.insert(name.trim().to_owned(), amount).is_none(), "'{name}' appears twice");
    }
    Ok(changes)
}

fn apply_changes(amounts: &mut Quantities, changes: &QuotaChanges) {
    for (name, amount) in changes {
        match amount {
            Some(amount) => amounts.insert(name.clone(), *amount),
            None => amounts.remove(name),
        };
    }
}

pub(crate) async fn run_quota(args: QuotaArgs) -> anyhow::Result<ExitCode> {
    let Some(action) = &args.action else { return list(&args.list, Listing::Quota).await };
    let (QuotaAction::Set { role, client, .. } | QuotaAction::Remove { role, client }) = action;

    let roles: RoleList = api::read(&client.client()?, "/roles").await.context("get the current quota")?;
    let current = roles.roles.into_iter().find(|known| known.view.name == *role);

    let mut quota = Quota::default();
    let mut changes = None;
    if let QuotaAction::Set { guarantee, limit, force, .. } = action {
        let [guarantees, limits] = [guarantee, limit].map(|changes| changes.clone().unwrap_or_default());
        quota = current.map_or(quota, |role| role.view.quota.view);
        apply_changes(&mut quota.guarantee, &guarantees);
        apply_changes(&mut quota.limit, &limits);
        changes = Some(actions::QuotaChanges { guarantees, limits, force: *force });
    } else {
        anyhow::ensure!(
            current.is_some(),
            "role {role} not found; `tepui quota` lists the roles with a quota"
        );
    }

    let [guarantees, limits] = [&quota.guarantee, &quota.limit].map(|amounts| {
        Value::from_iter(amounts.iter().map(|(name, amount)| (name, json!({"value": amount}))))
    });
    let config = json!({"role": role, "guarantees": guarantees, "limits": limits});
    let force = matches!(action, QuotaAction::Set { force: true, .. });
    let call = json!({"type": "UPDATE_QUOTA", "update_quota": {"force": force, "quota_configs": [config]}});
    let request = ActionRequest { quota: changes, ..ActionRequest::new("set_quota", "role", role, None) };
    let update = async {
        if request.quota.is_some() && change_on_leader(client, &request).await? {
            return Ok(());
        }
        api::post::<Value>(client, "/api/v1", &call).await.map(drop)
    };
    update
        .await
        .map_err(|error| match error.to_string() {
            // The masters name the field of the call.
            text if text.contains("use 'force'") => {
                anyhow::anyhow!(text.replace("use 'force'", "use --force"))
            }
            _ => error,
        })
        .with_context(|| format!("update the quota of {role}"))?;

    let result = json!({"role": role, "guarantee": quota.guarantee, "limit": quota.limit});
    let [guarantee, limit] = [&quota.guarantee, &quota.limit].map(format_amounts);
    output::confirm(client.output, &result, &format!("role {role}: guarantee {guarantee}, limit {limit}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Has the leader merge changes into a role's `quota` or `policy`, so that no simultaneous change is lost. Returns
/// `false` if the caller has to replace the whole setting instead.
pub(super) async fn change_on_leader(client: &ClientArgs, request: &ActionRequest) -> anyhow::Result<bool> {
    let started = Instant::now();
    loop {
        let Err(error) = api::post::<Value>(client, ACTIONS_PATH, request).await else {
            return Ok(true);
        };
        match api::rejection_status(&error) {
            // The masters lack the action. An invalid change is refused either way.
            Some(400 | 404) => return Ok(false),
            // The outcome is unknown, and the change is safe to repeat.
            Some(504) if started.elapsed() < client.timeout => tokio::time::sleep(RETRY_DELAY).await,
            _ => return Err(error),
        }
    }
}

pub(crate) async fn run_weights(args: WeightsArgs) -> anyhow::Result<ExitCode> {
    let Some(WeightsAction::Set { role, weight, client }) = &args.action else {
        return list(&args.list, Listing::Weights).await;
    };
    anyhow::ensure!(weight.is_finite() && *weight > 0.0, "the weight must be a positive number");

    let info = json!({"role": role, "weight": weight});
    let call = json!({"type": "UPDATE_WEIGHTS", "update_weights": {"weight_infos": [info]}});
    api::post::<Value>(client, "/api/v1", &call)
        .await
        .with_context(|| format!("set the weight of {role}"))?;

    output::confirm(client.output, &info, &format!("role {role}: weight {weight}"))?;
    Ok(ExitCode::SUCCESS)
}
