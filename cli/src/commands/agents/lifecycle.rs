//! Agent lifecycle commands: `tepui agents drain`, `deactivate`, `reactivate` and `gone`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_proto::google;
use tepui_sdk::operator::Client;
use tepui_sdk::v1::AgentId;
use tepui_sdk::v1::master::call::DrainAgent;

use crate::args::{ClientArgs, parse_duration};
use crate::output;

/// Subcommands of `tepui agents`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Action {
    /// Kill the tasks of an agent and stop offering its resources.
    Drain {
        /// Agent ID.
        agent: String,
        /// Maximum time between SIGTERM and SIGKILL [default: each task's own grace period].
        #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
        max_grace: Option<Duration>,
        /// Mark the agent as permanently gone once it is drained.
        #[arg(long)]
        mark_gone: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop offering an agent's resources. Its tasks keep running.
    Deactivate(AgentArgs),
    /// Resume offering the resources of a deactivated or drained agent.
    Reactivate(AgentArgs),
    /// Mark an agent as permanently gone. It cannot re-register under this ID.
    Gone(AgentArgs),
}

/// Arguments of the subcommands that take only an agent ID.
#[derive(Clone, Debug, clap::Args)]
pub struct AgentArgs {
    /// Agent ID.
    agent: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Sends the request and prints a confirmation.
///
/// # Errors
/// Fails if no leading master responds or it rejects the request.
pub async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let id = |agent: &str| AgentId { value: Some(agent.to_owned()) };
    match action {
        Action::Drain { agent, max_grace, mark_gone, client } => {
            let max_grace_period = max_grace.map(|grace| google::protobuf::Duration {
                seconds: i64::try_from(grace.as_secs()).ok(),
                nanos: i32::try_from(grace.subsec_nanos()).ok(),
            });
            let drain =
                DrainAgent { agent_id: Some(id(&agent)), max_grace_period, mark_gone: Some(mark_gone) };
            client.client()?.drain_agent(drain).await.with_context(|| format!("drain agent {agent}"))?;
            output::print_status(&format!(
                "agent {agent} is being drained; `tepui agents` shows the progress"
            ));
        }
        Action::Deactivate(args) => {
            let client = args.client.client()?;
            report_result("deactivate", &args.agent, client.deactivate_agent(id(&args.agent)).await)?;
        }
        Action::Reactivate(args) => {
            let client = args.client.client()?;
            report_result("reactivate", &args.agent, client.reactivate_agent(id(&args.agent)).await)?;
        }
        Action::Gone(args) => {
            let client: Client = args.client.client()?;
            report_result("mark gone", &args.agent, client.mark_agent_gone(id(&args.agent)).await)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn report_result(
    action: &str,
    agent: &str,
    result: Result<(), tepui_sdk::operator::OperatorError>,
) -> anyhow::Result<()> {
    result.with_context(|| format!("{action} agent {agent}"))?;
    output::print_status(&format!("{action}: agent {agent}: done"));
    Ok(())
}
