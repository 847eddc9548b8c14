//! `tepui raft`: subcommands that inspect and manage the masters' Raft cluster.

pub(crate) mod backup;
mod members;
mod readdress;
mod recover;
mod rejoin;
pub(crate) mod restore;
pub(crate) mod status;
mod view;

use std::process::ExitCode;

#[derive(Clone, Debug, clap::Args)]
pub struct RaftArgs {
    #[command(subcommand)]
    command: RaftCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum RaftCommand {
    /// Show each master's Raft role, term and log position.
    Status(status::StatusArgs),
    /// Promote a learner to voter.
    Add(members::AddArgs),
    /// Permanently remove a master from the cluster.
    Remove(members::RemoveArgs),
    /// Make a stopped master that lost its state return under a new node ID.
    Rejoin(rejoin::RejoinArgs),
    /// Change the address of a master.
    Move(members::MoveArgs),
    /// Give a stopped master new addresses for the members, after a majority of them has moved.
    Readdress(readdress::ReaddressArgs),
    /// Transfer leadership to another master.
    Transfer(members::TransferArgs),
    /// Make a master take a snapshot of its state now.
    Snapshot(members::SnapshotArgs),
    /// Write a backup of the masters' state to a file, or verify one.
    Backup(backup::BackupArgs),
    /// Bootstrap a new cluster from a backup.
    Restore(restore::RestoreArgs),
    /// Bootstrap a new cluster from a surviving master's data after the loss of a majority.
    Recover(recover::RecoverArgs),
}

/// Runs a subcommand.
///
/// # Errors
/// Returns the subcommand's error.
pub async fn run(args: RaftArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        RaftCommand::Status(args) => status::run(args).await,
        RaftCommand::Add(args) => members::add(args).await,
        RaftCommand::Remove(args) => members::remove(args).await,
        RaftCommand::Rejoin(args) => rejoin::run(args).await,
        RaftCommand::Move(args) => members::relocate(args).await,
        RaftCommand::Readdress(args) => readdress::run(args).await,
        RaftCommand::Transfer(args) => members::transfer(args).await,
        RaftCommand::Snapshot(args) => members::snapshot(args).await,
        RaftCommand::Backup(args) => backup::run(args).await,
        RaftCommand::Restore(args) => restore::run(args).await,
        RaftCommand::Recover(args) => recover::run(args).await,
    }
}
