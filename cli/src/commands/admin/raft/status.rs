//! `tepui raft status`: queries every master for its own Raft status. `view.rs` formats the results.

use std::process::ExitCode;

use futures::future::join_all;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::OperatorError;
use tepui_sdk::tepui::operator::response::GetRaft;

use super::view::StatusView;
use crate::args::ClientArgs;
use crate::exit::NoLeader;
use crate::host_names::AddressNames;
use crate::output;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui raft status
  tepui raft status --masters m1:5050,m2:5050,m3:5050 --output json")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) struct MasterReport {
    pub(crate) address: String,
    pub(crate) status: Option<GetRaft>,
    pub(crate) error: Option<String>,
}

impl MasterReport {
    fn advertised_address(&self) -> Option<&str> {
        let status = self.status.as_ref()?;
        status.members.iter().find(|member| member.node_id == status.node_id)?.api_addr.as_deref()
    }
}

/// Queries every master and prints the combined status.
///
/// # Errors
/// Fails if no master responds.
pub(crate) async fn run(args: StatusArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let reports = query_all(&client, args.client.masters()).await?;
    if reports.iter().all(|report| report.status.is_none()) {
        let reason = reports.iter().find_map(|report| report.error.clone());
        return Err(NoLeader(reason.unwrap_or_else(|| "--masters is empty".to_owned())).into());
    }

    let responsive = reports.iter().filter(|report| report.status.is_some());
    let responsive = Vec::from_iter(responsive.map(|report| report.address.clone()));
    let mut view = StatusView::from_reports(reports);
    view.add_names(&Box::pin(AddressNames::fetch(&client, &responsive, &view.list_addresses())).await);

    output::print(args.client.output, &view, || view.render())?;
    Ok(ExitCode::SUCCESS)
}

/// Queries these masters and all other members that they report. Fails if those that respond reject the caller.
pub(crate) async fn query_all(
    client: &tepui_sdk::operator::Client,
    masters: Vec<String>,
) -> Result<Vec<MasterReport>, OperatorError> {
    let (mut reports, refusal) = query(client, &masters).await;
    if let Some(refusal) = refusal
        && reports.iter().all(|report| report.status.is_none())
    {
        return Err(refusal);
    }

    // One reachable master is enough: its member list names the others.
    let members =
        reports.iter().filter_map(|report| report.status.as_ref()).flat_map(|status| &status.members);
    let mut others: Vec<String> = members.filter_map(|member| member.api_addr.clone()).collect();
    others.sort();
    others.dedup();
    others.retain(|address| !masters.contains(address) && !is_listed(&reports, address));

    reports.extend(query(client, &others).await.0);
    remove_aliases(&mut reports);
    Ok(reports)
}

/// Drops the report from a forwarded port or a load balancer if that master has also responded at its own address.
fn remove_aliases(reports: &mut Vec<MasterReport>) {
    let identify = |report: &MasterReport| {
        report.status.as_ref().map(|status| (status.cluster_id.clone(), status.node_id))
    };
    let is_at_own_address =
        |report: &MasterReport| report.advertised_address() == Some(report.address.as_str());

    let known: Vec<_> = reports.iter().filter(|report| is_at_own_address(report)).map(identify).collect();
    reports.retain(|report| is_at_own_address(report) || !known.contains(&identify(report)));
}

async fn query(
    client: &tepui_sdk::operator::Client,
    masters: &[String],
) -> (Vec<MasterReport>, Option<OperatorError>) {
    let results = join_all(masters.iter().map(|address| client.get_raft(address))).await;
    let mut refusal = None;
    let reports = masters.iter().zip(results).map(|(address, result)| match result {
        Ok(status) => MasterReport { address: address.clone(), status: Some(status), error: None },
        Err(error) => {
            let error = match error {
                // This call goes to one master, so its failure says nothing about the leader.
                OperatorError::Call(CallError::Unreachable(reason)) => reason,
                OperatorError::Call(CallError::Refused { status: 401 | 403, .. }) => {
                    refusal.insert(error).to_string()
                }
                other => other.to_string(),
            };
            MasterReport { address: address.clone(), status: None, error: Some(error) }
        }
    });
    (reports.collect(), refusal)
}

/// Returns whether the member at `address` has already responded, possibly under another address.
fn is_listed(reports: &[MasterReport], address: &str) -> bool {
    reports.iter().any(|report| report.advertised_address() == Some(address))
}
