//! `tepui stream init`: writes a job file for existing data.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use tepui_streaming::infer::{InferOptions, escape_controls, infer_job_with};

use crate::output::{self, Table, print_status};

/// Flags of `tepui stream init`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream init sales.csv
  tepui stream init /var/log/nginx/access.log --job requests.toml")]
pub(super) struct InitArgs {
    /// Input file, directory or `s3://bucket/prefix`: CSV, TSV, JSON Lines, plain lines or Parquet. Text may be
    /// compressed with gzip or zstd. S3 is accessed with the `AWS_*` variables.
    path: PathBuf,
    /// Job file to create. An existing file is never overwritten.
    #[arg(long, default_value = "job.toml", value_name = "FILE")]
    job: PathBuf,
    /// Make each member of a nested object a column, such as `user.name`, instead of keeping the object as JSON.
    #[arg(long)]
    flatten: bool,
}

pub(super) fn run(args: &InitArgs) -> anyhow::Result<ExitCode> {
    let file_name = args.job.display().to_string();
    anyhow::ensure!(!args.job.exists(), "{file_name} already exists; choose another name with --job");

    let mut options = InferOptions::default();
    options.flatten = args.flatten;
    let inferred = infer_job_with(&args.path, &args.job, &options)?;
    File::create_new(&args.job)
        .and_then(|mut file| file.write_all(inferred.text.as_bytes()))
        .with_context(|| format!("create {file_name}"))?;

    let mut table = Table::new(["COLUMN", "TYPE"], "no columns");
    for column in &inferred.columns {
        table.row([escape_controls(&column.name), column.kind.to_string()]);
    }
    let printed = output::print_text(&table.render());
    for warning in &inferred.warnings {
        print_status(&format!("warning: {warning}"));
    }

    let is_plain =
        file_name.chars().all(|character| character.is_alphanumeric() || "./_-".contains(character));
    let argument =
        if is_plain { file_name.clone() } else { format!("'{}'", file_name.replace('\'', "'\\''")) };
    print_status(&format!("wrote {file_name}; run it with: tepui stream run {argument}"));
    printed.map(|()| ExitCode::SUCCESS)
}
