//! SQL front end for streaming jobs: translates a `SELECT` statement into the operators, window and aggregates of an
//! ordinary job.
//!
//! DataFusion parses the statement and resolves names and types; it never executes anything. The result is a regular
//! TOML job, so drivers, guarantees and tools are the same. Unsupported SQL is rejected with an error that names the
//! offending part.
//!
//! ```text
//! sql ── statement.rs: parser and planner ── LogicalPlan ──┬─ rows.rs: filter, project, join ──▶ Job
//!         ├─ catalog.rs: tables and columns                ├─ condition.rs: WHERE
//!         └─ functions.rs: function declarations           └─ windows.rs: GROUP BY
//! ```

mod catalog;
mod condition;
mod functions;
mod rows;
mod statement;
#[cfg(test)]
mod tests;
mod windows;

use std::fmt::Display;

use datafusion_expr::LogicalPlan;
use tepui_streaming::Job;
use tepui_streaming::job::{Inputs, JobError, Problem};
use toml::{Table, Value};

use rows::Rows;

/// Job keys that are generated from the statement, and so must not appear next to `sql`.
const GENERATED_KEYS: [&str; 3] = ["operators", "window", "aggregate"];

/// Builds a job from a job file that has `sql` instead of `operators`, `window` and `aggregate`. [`Job::as_toml`]
/// returns the complete translated job, with the statement as a comment.
///
/// # Errors
/// Errors in the statement are reported under the key `sql`, all others under the key that they concern.
pub fn job(text: &str) -> Result<Job, JobError> {
    let mut description: Table =
        toml::from_str(text).map_err(|error| problem("", error.to_string().trim_end()))?;
    let sql = match description.remove("sql") {
        Some(Value::String(sql)) => sql,
        Some(other) => return Err(problem("sql", format!("expected a string, found {}", other.type_str()))),
        None => return Err(problem("sql", "missing")),
    };
    if let Some(part) = GENERATED_KEYS.into_iter().find(|part| description.contains_key(*part)) {
        return Err(problem(part, "cannot be combined with `sql`, from which it is generated"));
    }
    description.extend(translate(&sql, &Inputs::from_toml_str(text)?)?);
    let comment: String = sql.trim().lines().map(|line| format!("# {line}\n")).collect();
    let description = toml::to_string(&description).map_err(|error| problem("", error))?;
    Job::from_toml_str(&format!("{comment}\n{description}")).map_err(attribute_to_sql_key)
}

fn translate(sql: &str, inputs: &Inputs) -> Result<Table, JobError> {
    let plan = statement::plan(sql, inputs)?;
    if let LogicalPlan::Projection(projection) = &plan
        && let LogicalPlan::Aggregate(aggregate) = projection.input.as_ref()
    {
        return windows::translate_group_by(&projection.expr, aggregate, inputs);
    }
    let rows = Rows::from_plan(&plan, inputs)?;
    Ok([("operators".to_owned(), Value::Array(rows.operators))].into_iter().collect())
}

/// Reports errors in generated keys under `sql`, because the user's file has no key such as `operators[0].filter`.
fn attribute_to_sql_key(error: JobError) -> JobError {
    let attribute = |problem: Problem| match GENERATED_KEYS.iter().any(|part| problem.key.starts_with(*part))
    {
        true => Problem { key: "sql".to_owned(), message: problem.to_string() },
        false => problem,
    };
    JobError { problems: error.problems.into_iter().map(attribute).collect() }
}

fn problem(key: &str, message: impl Display) -> JobError {
    JobError { problems: vec![Problem { key: key.to_owned(), message: message.to_string() }] }
}

/// Returns the error for an unsupported part of the statement.
fn unsupported(part: impl Display, reason: impl Display) -> JobError {
    problem("sql", format!("`{part}`: {reason}"))
}
