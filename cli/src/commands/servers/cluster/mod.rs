//! `tepui cluster`: sets up the hosts of a secure cluster, with one command on each, and finishes upgrades.
//!
//! Every step first looks at what the host has, so repeating a command completes an interrupted one.

mod admission;
mod agent_data;
mod bootstrap;
mod checks;
mod dir_locks;
mod enroll;
mod flags;
mod install;
mod invite;
mod plan;
mod reset;
mod restore;
mod retirement;
mod service;
#[cfg(test)]
mod tests;
mod units;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use tepui_tls::JoinToken;

use self::flags::{HostFlags, parse_address};
use self::invite::InviteFlags;
use self::plan::{HostPlan, ServerKind};
use self::reset::ResetArgs;
use self::restore::VerifiedBackup;
use self::upgrade::UpgradeArgs;
use crate::args::ClientArgs;
use crate::commands::access::context::read_token;
use crate::commands::admin::raft::restore::RestoreFlags;
use crate::output;
use crate::signals::ShutdownSignals;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum ClusterCommand {
    /// Create a secure cluster with a master and an agent on this host, and print what to run on the others.
    Init(InitArgs),
    /// Add this host to a secure cluster, with a master and an agent.
    Join(JoinArgs),
    /// Print the commands for further hosts, with new tokens.
    #[command(after_help = "Example:\n  tepui cluster invite --new-masters 0 --ttl 10m")]
    Invite {
        #[command(flatten)]
        invite: InviteFlags,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop the servers of a retired host and delete their data, so that the host can join or restore a cluster.
    Reset(ResetArgs),
    /// Finish an upgrade once every host has this release: replace the drivers, executors and receivers in turn.
    Upgrade(UpgradeArgs),
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  sudo tepui cluster init
  sudo tepui cluster init --ip 10.0.0.1 --data-dir /srv/tepui --dry-run
  sudo tepui cluster init --restore /backup/tepui --key-file sealing.key")]
struct InitArgs {
    #[command(flatten)]
    invite: InviteFlags,
    /// Take the cluster's state from this backup file, or from the s3:// URI of a scheduled backup.
    #[arg(long, value_name = "FILE", help_heading = "Restore")]
    restore: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Restore")]
    restore_flags: RestoreFlags,
    #[command(flatten)]
    host: HostFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  sudo tepui cluster join 10.0.0.1 <<< tepui1.…
  sudo tepui cluster join 10.0.0.1 --agent-only --token-file agent.token")]
struct JoinArgs {
    /// API address of a master, as HOST or HOST:PORT.
    #[arg(value_parser = parse_address)]
    address: String,
    /// Token from `tepui cluster init` or `tepui cluster invite`. Other users of this host can see it.
    #[arg(long)]
    token: Option<String>,
    /// File with the token [default: standard input].
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Set up no master on this host.
    #[arg(long, conflicts_with = "master_only")]
    agent_only: bool,
    #[command(flatten)]
    host: HostFlags,
}

pub(crate) async fn run(args: ClusterArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        ClusterCommand::Init(args) => Box::pin(init(&args)).await?,
        ClusterCommand::Reset(args) => Box::pin(reset::run(&args)).await?,
        ClusterCommand::Upgrade(args) => Box::pin(upgrade::run(&args)).await?,
        ClusterCommand::Join(args) => Box::pin(join(&args)).await?,
        ClusterCommand::Invite { invite, client } => {
            let invitation = invite::create(&client.client()?, &invite).await?;
            output::print(client.output, &invitation, || {
                invitation.render(checks::is_set_up_without_systemd())
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn init(args: &InitArgs) -> anyhow::Result<()> {
    ensure!(
        args.restore.is_some() || args.restore_flags == RestoreFlags::default(),
        "--key-file, --new-ca, --after and --repeat-scheduled-runs need --restore"
    );

    let flags = &args.host;
    let plan = HostPlan::read(flags, None, flags.servers())?;
    checks::check_host(&plan)?;

    let mut backup = None;
    if let Some(file) = &args.restore {
        let verified = VerifiedBackup::open(file, &args.restore_flags).await?;
        verified.check_host(&plan)?;
        backup = Some(verified);
    }

    let needs_bootstrap = bootstrap::is_needed(&plan, backup.as_ref())?;
    checks::check_data(&plan)?;
    let installation = install::Installation::prepare(&plan)?;
    if flags.dry_run {
        return output::print_text(&installation.describe());
    }

    let _lock = installation.begin()?;
    if needs_bootstrap {
        Box::pin(bootstrap::create_cluster(&plan, backup.as_ref())).await?;
    }
    installation.finish(needs_bootstrap)?;
    bootstrap::remove_marker(&plan)?;

    let mut signals = ShutdownSignals::listen()?;
    let admin = enroll::start_master(&plan, None, &mut signals).await?;
    enroll::start_own_agent(&plan, &admin, &mut signals).await?;

    let client = enroll::connect(&plan, &admin)?;
    let creation = invite::create(&client, &args.invite);
    let invitation = enroll::run_until_signal(Box::pin(creation), signals.next()).await?;

    if backup.is_some() {
        output::print_status(restore::NEXT_STEPS);
    }
    output::print_status(&format!(
        "Keep a copy of {}/security/sealing.key: restoring a backup needs it.\n",
        plan.work_dir(ServerKind::Master).display()
    ));
    output::print_text(&invitation.render(flags.no_systemd))
}

async fn join(args: &JoinArgs) -> anyhow::Result<()> {
    let token = match &args.token {
        Some(text) => JoinToken::parse(text),
        None => JoinToken::parse(&read_token(args.token_file.as_deref())?),
    };
    // The parser's own advice is for a token from `tepui token create`.
    let token = token.ok().context(
        "the token is missing, truncated or not of the form tepui1.PIN.ID.SECRET; copy a whole command from `tepui \
         cluster invite` on a master's host",
    )?;
    let servers = if args.agent_only { vec![ServerKind::Agent] } else { args.host.servers() };

    let plan = HostPlan::read(&args.host, Some(&args.address), servers)?;
    checks::check_host(&plan)?;
    checks::check_data(&plan)?;
    admission::check_join(&plan, &args.address, &token).await?;
    // A removed master is refused first, because its restored settings would start it.
    checks::check_saved_settings(&plan, Path::new(checks::SAVED_SETTINGS))?;
    let installation = install::Installation::prepare(&plan)?;
    checks::report_adopted_data(&plan);
    if args.host.dry_run {
        return output::print_text(&installation.describe());
    }

    let _lock = installation.begin()?;
    installation.finish(false)?;

    // One listener for both servers, or a signal between their starts would be lost.
    let mut signals = ShutdownSignals::listen()?;
    if args.agent_only {
        enroll::start_agent(&plan, &args.address, &token, &mut signals).await?;
    } else {
        let admin = enroll::start_master(&plan, Some(&token), &mut signals).await?;
        let check = admission::ensure_same_cluster(&args.address, &admin.ca_cert);
        enroll::run_until_signal(Box::pin(check), signals.next()).await?;
        enroll::start_own_agent(&plan, &admin, &mut signals).await?;
    }
    output::print_status("This host has joined. `tepui status` on a master's host shows the cluster.");
    Ok(())
}
