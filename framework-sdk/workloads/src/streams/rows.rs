//! The output of a stream: the sample of its committed rows, and the table of a register sink. The masters authorize
//! both like dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use tepui_proto::stream_status::{REGISTER_KEY, StreamStatus};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::call::SendRequest;
use tepui_sdk::tepui::operator::{Driver, DriverState};
use tepui_streaming::register::TABLE_KEY;
use tepui_streaming::submit::job_text_of;
use tepui_streaming::tail::{OutputTail, TAIL_KEY, TailQuery, TailRow};

use super::control::find_driver;
use super::report::read_register;
use crate::drivers;
use crate::error::{Context, Result, WorkloadError};

pub const DEFAULT_TAIL_ROWS: usize = 20;
const OUTDATED: &str = "the latest rows may be missing from this sample, as happens when a driver is interrupted or \
                        the sink rejects a row";

/// A sample of a stream's latest committed rows.
#[derive(Serialize)]
pub struct TailReport {
    /// The last committed batch, and all rows up to it.
    pub batch: u64,
    pub output_rows: u64,
    /// No further rows follow, unless the stream is resumed.
    pub ended: bool,
    /// Why recent rows may be missing.
    pub warning: Option<String>,
    pub columns: Vec<String>,
    pub rows: Vec<TailRow>,
}

/// The table of a register sink, in the order of its keys as text.
#[derive(Serialize)]
pub struct RowTable {
    /// The last batch that changed it.
    pub batch: u64,
    pub columns: Vec<String>,
    pub rows: Vec<Box<RawValue>>,
}

#[derive(Default, Deserialize)]
struct StoredTable {
    batch: u64,
    rows: BTreeMap<String, Box<RawValue>>,
}

/// Returns the sample of the running driver, or else the one that the last driver saved.
pub async fn read_tail(client: &Client, name: &str, query: TailQuery) -> Result<TailReport> {
    let driver = find_driver(client, name).await?;
    // Every batch that this counts is committed before the sample is read.
    let status: StreamStatus = read_register(client, name, REGISTER_KEY).await?;

    let (tail, silence) = match Box::pin(ask_driver(client, &driver, name, query)).await? {
        Ok(tail) => (tail, None),
        Err(reason) => {
            (read_register::<OutputTail>(client, name, TAIL_KEY).await?.select(query), Some(reason))
        }
    };

    let is_behind = silence.is_some() && tail.last_batch < status.committed.batch;
    let warning = match silence {
        Some(reason) if is_behind && driver.state() != DriverState::DriverFinished => {
            Some(format!("the latest rows may be missing, because its driver {reason}"))
        }
        _ => (is_behind || tail.is_outdated).then(|| OUTDATED.to_owned()),
    };

    Ok(TailReport {
        batch: status.committed.batch,
        output_rows: status.totals.output_rows,
        ended: drivers::is_terminal(&driver),
        warning,
        columns: list_columns(tail.rows.iter().map(|row| &*row.values))?,
        rows: tail.rows.into(),
    })
}

/// The inner error continues a sentence that starts with "its driver".
async fn ask_driver(
    client: &Client,
    driver: &Driver,
    name: &str,
    query: TailQuery,
) -> Result<Result<OutputTail, String>> {
    if driver.state() != DriverState::DriverRunning {
        return Ok(Err(format!("is {}", drivers::state_name(driver))));
    }

    let request = SendRequest {
        name: Some(name.to_owned()),
        body: Some(serde_json::to_vec(&query).context("encode the request")?.into()),
        read_only: Some(true),
        ..SendRequest::default()
    };
    let response = match client.send_request(request).await {
        Err(OperatorError::Call(CallError::Refused { status: 409, .. })) => {
            return Ok(Err("has just ended".to_owned()));
        }
        response => response.context("ask the driver for its rows")?,
    };
    let Some(body) = response else { return Ok(Err("did not respond".to_owned())) };

    let result: Result<OutputTail, String> =
        serde_json::from_slice(&body).context("decode the driver's rows")?;
    Ok(result.map_err(|error| format!("refused the request, as those before release 0.4.0 do: {error}")))
}

/// Returns the table of a stream's register sink. Any other sink is a conflict.
pub async fn read_table(client: &Client, name: &str) -> Result<RowTable> {
    let driver = find_driver(client, name).await?;
    let table: StoredTable = read_register(client, name, TABLE_KEY).await?;

    // The register may be that of an earlier sink.
    if let Some(kind) = find_sink_kind(&driver)
        && kind != "register"
    {
        let remedy = format!("`tepui stream tail {name}` shows a sample of its rows");
        let message =
            format!("the sink of {name} is {kind:?}, and only a register sink has a table; {remedy}");
        return Err(WorkloadError::conflict(message).with_key("sink.kind"));
    }

    let rows: Vec<_> = table.rows.into_values().collect();
    Ok(RowTable { batch: table.batch, columns: list_columns(rows.iter().map(|row| &**row))?, rows })
}

/// Reads only the TOML, because compiling the job is too costly for a route that pages poll.
fn find_sink_kind(driver: &Driver) -> Option<String> {
    let file: toml::Table = toml::from_str(&job_text_of(driver.spec.as_ref()?)?).ok()?;
    Some(file.get("sink")?.get("kind")?.as_str()?.to_owned())
}

/// Returns the names in the order of their first appearance. Rows from before a change of the job may have others.
fn list_columns<'a>(rows: impl Iterator<Item = &'a RawValue>) -> Result<Vec<String>> {
    let mut seen = BTreeSet::new();
    let mut columns = Vec::new();
    for row in rows {
        let names = row.deserialize_map(MemberNames).context("decode a row")?;
        columns.extend(names.into_iter().filter(|name| seen.insert(name.clone())));
    }
    Ok(columns)
}

/// Reads the names of an object in their order, which a map would lose.
struct MemberNames;

impl<'de> Visitor<'de> for MemberNames {
    type Value = Vec<String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut names = Vec::new();
        while let Some((name, _)) = members.next_entry::<String, IgnoredAny>()? {
            names.push(name);
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_keep_their_order_across_a_change_of_the_job() {
        let list =
            |text: &str| list_columns(serde_json::from_str::<Vec<&RawValue>>(text).unwrap().into_iter());
        assert_eq!(list(r#"[{"z": 1, "a": {"x": 1e999}}, {"z": 2, "m": 3}]"#).unwrap(), ["z", "a", "m"]);
        assert!(list("[7]").is_err());
    }
}
