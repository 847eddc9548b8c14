//! Agent lifecycle commands: `tepui agents drain`, `deactivate`, `reactivate` and `gone`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use serde_json::json;
use tepui_proto::google;
use tepui_sdk::operator::Client;
use tepui_sdk::v1::AgentId;
use tepui_sdk::v1::master::call::DrainAgent;
use tokio::time::Instant;

use crate::args::{ClientArgs, parse_duration};
use crate::commands::admin::vacate::{self, AgentProgress};
use crate::commands::work::volume;
use crate::{output, resolve, signals};

/// How long a drain without `--wait` watches services, so that it can say why they hold it up.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Subcommands of `tepui agents`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Action {
    /// Kill the tasks of an agent and stop offering its resources. Instances of services leave when their
    /// `max_unavailable` allows it.
    Drain {
        /// Agent ID, ID prefix, host name or HOST:PORT.
        agent: String,
        /// Maximum time to wait for services, and then between SIGTERM and SIGKILL [default: no limit, and each task's
        /// own grace period].
        #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
        max_grace: Option<Duration>,
        /// Mark the agent as permanently gone once it is drained and has no volumes of services. With --wait, this
        /// command moves them.
        #[arg(long)]
        mark_gone: bool,
        /// Give up the volumes of other frameworks, which cannot be moved, without asking.
        #[arg(long, short, requires = "mark_gone")]
        yes: bool,
        /// Kill the instances of services now, even if that makes them unavailable.
        #[arg(long)]
        force: bool,
        /// Wait until the agent is drained, and show what holds that up.
        #[arg(long, short)]
        wait: bool,
        /// Stop waiting after this long, and exit with 1. The drain continues.
        #[arg(long, requires = "wait", value_parser = parse_duration, value_name = "DURATION")]
        wait_timeout: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop offering an agent's resources. Its tasks keep running.
    Deactivate(AgentArgs),
    /// Resume offering the resources of a deactivated or drained agent, or cancel a drain that a service holds up.
    Reactivate(AgentArgs),
    /// Mark an agent as permanently gone. It cannot re-register under this ID.
    Gone {
        #[command(flatten)]
        args: AgentArgs,
        /// Do not ask on a terminal before the agent's volumes are given up.
        #[arg(long, short)]
        yes: bool,
    },
}

/// Arguments of the subcommands that take only an agent ID.
#[derive(Clone, Debug, clap::Args)]
pub struct AgentArgs {
    /// Agent ID, ID prefix, host name or HOST:PORT.
    agent: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Sends the request and prints a confirmation.
///
/// # Errors
/// Fails if no leading master responds or it rejects the request.
pub async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let (verb, agent, args) = match &action {
        Action::Drain { agent, client, .. } => ("drain", agent, client),
        Action::Deactivate(args) => ("deactivate", &args.agent, &args.client),
        Action::Reactivate(args) => ("reactivate", &args.agent, &args.client),
        Action::Gone { args, .. } => ("mark gone", &args.agent, &args.client),
    };

    let client = args.client()?;
    let is_irreversible = matches!(action, Action::Gone { .. } | Action::Drain { mark_gone: true, .. });
    let agent = resolve::find_agent(&client, agent, is_irreversible).await?;
    let id = AgentId { value: Some(agent.clone()) };

    let deadline = match action {
        Action::Drain { wait_timeout: Some(timeout), .. } => Instant::now().checked_add(timeout),
        _ => None,
    };
    if Box::pin(protect_volumes(&action, args, &agent, deadline)).await? == AgentState::Retired {
        let result = json!({"action": verb, "agent_id": agent});
        return output::confirm(args.output, &result, &format!("agent {agent} is drained and gone"))
            .map(|()| ExitCode::SUCCESS);
    }

    let mut message = format!("{verb}: agent {agent}: done");
    let result = match action {
        Action::Drain { max_grace, mark_gone, .. } => {
            let max_grace_period = max_grace.map(|grace| google::protobuf::Duration {
                seconds: i64::try_from(grace.as_secs()).ok(),
                nanos: i32::try_from(grace.subsec_nanos()).ok(),
            });
            message = format!("agent {agent} is being drained; `tepui agents` shows the progress");
            client
                .drain_agent(DrainAgent { agent_id: Some(id), max_grace_period, mark_gone: Some(mark_gone) })
                .await
        }
        Action::Deactivate(_) => client.deactivate_agent(id).await,
        Action::Reactivate(_) => client.reactivate_agent(id).await,
        Action::Gone { .. } => client.mark_agent_gone(id).await,
    };
    result.with_context(|| format!("{verb} agent {agent}"))?;

    if let Action::Drain { force, wait, mark_gone, .. } = action {
        if force {
            vacate::kill_services(&client, &agent).await?;
        }
        if wait {
            if mark_gone {
                Box::pin(volume::evacuate(args, &agent, deadline)).await?;
            }
            let waiting = wait_until_drained(&client, &agent, deadline);
            tokio::select! {
                result = waiting => result?,
                // A move has replaced the default handling of signals.
                () = signals::interrupted(), if mark_gone => anyhow::bail!("interrupted; the drain continues"),
            }
            message = format!("agent {agent} is drained{}", if mark_gone { " and gone" } else { "" });
        } else if !force {
            // The drain has begun, so a failure to watch it is no error.
            let deadline = Some(Instant::now() + OBSTACLE_TIMEOUT);
            let _ = vacate::follow(&client, &agent, deadline, |progress| !progress.has_services()).await;
        }
    }

    output::confirm(args.output, &json!({"action": verb.replace(' ', "_"), "agent_id": agent}), &message)?;
    Ok(ExitCode::SUCCESS)
}

#[derive(PartialEq)]
enum AgentState {
    Registered,
    /// An earlier drain has marked it gone, once its last volume had moved.
    Retired,
}

/// Moves the volumes that an action would give up, or asks about them.
async fn protect_volumes(
    action: &Action,
    args: &ClientArgs,
    agent: &str,
    deadline: Option<Instant>,
) -> anyhow::Result<AgentState> {
    let client = args.client()?;
    match *action {
        Action::Gone { yes: false, .. } => volume::confirm_gone(&client, agent).await?,
        Action::Drain { mark_gone: true, yes, wait, force, max_grace, .. } => {
            let has_volumes = volume::confirm_retirement(&client, agent, yes).await?;
            if has_volumes && !wait {
                output::print_status(
                    "warning: the agent is not marked gone until its volumes have moved; repeat this with --wait",
                );
            } else if has_volumes && !force && max_grace.is_none() {
                // Before the drain, each instance runs until its copy begins, and can start again if that fails.
                volume::evacuate(args, agent, deadline).await?;
                if AgentProgress::read(&client, agent).await?.is_none()
                    && !vacate::is_listed(&client, agent).await?
                {
                    return Ok(AgentState::Retired);
                }
            }
        }
        _ => {}
    }
    Ok(AgentState::Registered)
}

async fn wait_until_drained(client: &Client, agent: &str, deadline: Option<Instant>) -> anyhow::Result<()> {
    // The first response may be older than the drain.
    let mut has_begun = false;
    let mut is_canceled = false;
    let has_ended = |progress: &AgentProgress| {
        is_canceled = has_begun && progress.is_in_service();
        has_begun |= !progress.is_in_service();
        is_canceled || progress.is_drained()
    };

    let is_done = vacate::follow(client, agent, deadline, has_ended).await?;
    anyhow::ensure!(!is_canceled, "the drain was canceled, because agent {agent} was reactivated");
    anyhow::ensure!(
        is_done,
        "--wait-timeout expired; the drain of agent {agent} continues, see `tepui status`"
    );

    // An agent that is not shown was marked gone, or the client cannot see it.
    if AgentProgress::read(client, agent).await?.is_none() {
        let is_listed = vacate::is_listed(client, agent).await;
        anyhow::ensure!(
            !is_listed.context("the drain has begun, but its end cannot be observed")?,
            "the drain has begun, but these masters do not show its progress; see `tepui agents`"
        );
    }
    Ok(())
}
