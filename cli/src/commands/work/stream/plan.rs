//! `tepui stream plan`: prints the steps and the delivery guarantee of a job file.

use std::path::PathBuf;
use std::process::ExitCode;

use serde::Serialize;
use tepui_streaming::job::{Guarantee, Step};

use crate::commands::work::workload_file::WorkloadFile;
use crate::output::{self, Format, Table};

/// Flags of `tepui stream plan`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct PlanArgs {
    /// Job file (TOML).
    job: PathBuf,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Table)]
    output: Format,
}

#[derive(Serialize)]
struct Plan {
    name: String,
    guarantee: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    because: Option<&'static str>,
    steps: Vec<Step>,
}

pub(super) fn run(args: &PlanArgs) -> anyhow::Result<ExitCode> {
    let job = WorkloadFile::read(&args.job)?.parse_stream()?;
    let (guarantee, because) = match job.guarantee() {
        Guarantee::ExactlyOnce => ("exactly-once", None),
        Guarantee::AtLeastOnce { because } => ("at-least-once", Some(because)),
    };
    let plan = Plan { name: job.name.clone(), guarantee, because, steps: job.steps() };

    output::print(args.output, &plan, || {
        let mut table = Table::new(["STEP", "DESCRIPTION"], "no steps");
        for step in &plan.steps {
            table.row([step.part.to_owned(), step.text.clone()]);
        }
        format!("{}: {}\n\n{}", job.name, job.guarantee(), table.render())
    })?;
    Ok(ExitCode::SUCCESS)
}
