//! The pipeline's input, as lines of `carrier,dep_delay,time_hour`, and a recount that shares no code with the engine.

use std::collections::BTreeMap;

use anyhow::Context;

const DEMO_FLIGHTS: &[u8] = include_bytes!("../../../examples/data/flights/2013-01.csv.gz");
const RECORDS_PER_REQUEST: u64 = 20;
const REQUESTS_PER_DAY: u64 = 100;
const CARRIERS: u64 = 97;
const BAD_RECORD_INTERVAL: u64 = 101;

/// Later than all other input, so it closes every window but its own.
pub(super) const CLOSING_RECORD: &str = "none,0,2024-01-01T00:00:00Z";

/// Returns the 27,004 flights of the demo.
pub fn read_demo() -> anyhow::Result<Vec<String>> {
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(DEMO_FLIGHTS))?;
    let select_columns = |line: &str| {
        let fields: Vec<&str> = line.split(',').collect();
        [fields[9], fields[5], fields[18]].join(",")
    };
    Ok(text.lines().skip(1).map(select_columns).collect())
}

/// Returns endless requests with some bad records. Every delay is unique, so a repeat cannot make up for a loss.
pub fn generate() -> impl Iterator<Item = Vec<String>> + Send + 'static {
    (0_u64..).map(|request| {
        let day = request / REQUESTS_PER_DAY;
        let month = day / 28;
        let time = format!("{}-{:02}-{:02}T12:00:00Z", 1971 + month / 12, 1 + month % 12, 1 + day % 28);

        let record = |serial: u64| {
            let flaw = if serial.is_multiple_of(BAD_RECORD_INTERVAL) { "bad-" } else { "" };
            format!("C{},{flaw}{serial},{time}", serial % CARRIERS)
        };
        (request * RECORDS_PER_REQUEST..(request + 1) * RECORDS_PER_REQUEST).map(record).collect()
    })
}

/// Like [`generate`], but every second request closes a window, so that a working stream keeps writing rows.
pub(super) fn generate_short_days() -> impl Iterator<Item = Vec<String>> + Send + 'static {
    generate().step_by(REQUESTS_PER_DAY as usize / 2)
}

/// What the pipeline must produce.
pub(super) struct Recount {
    /// Lines of `day,carrier,flights,departed,delay_minutes`.
    pub(super) rows: Vec<String>,
    pub(super) dead_letters: Vec<String>,
}

pub(super) fn recount(records: &[String]) -> anyhow::Result<Recount> {
    let mut delays: BTreeMap<(&str, &str), Vec<Option<i64>>> = BTreeMap::new();
    let mut dead_letters = Vec::new();
    for record in records {
        let (carrier, rest) = record.split_once(',').context("no delay")?;
        let (delay, time) = rest.split_once(',').context("no time")?;
        let minutes = delay.parse::<i64>().ok();
        if minutes.is_some() || ["", "NA"].contains(&delay) {
            delays.entry((&time[..10], carrier)).or_default().push(minutes);
        } else {
            dead_letters.push(record.clone());
        }
    }

    let mut rows = Vec::new();
    for ((day, carrier), flights) in delays {
        let departed = flights.iter().flatten().count();
        let minutes: i64 = flights.iter().flatten().sum();
        rows.push(format!("{day},{carrier},{},{departed},{minutes}", flights.len()));
    }
    Ok(Recount { rows, dead_letters })
}

/// Checks that both lists have the same lines equally often, in any order.
pub(super) fn compare(expected: &[String], found: &[String]) -> anyhow::Result<()> {
    let mut surplus: BTreeMap<&str, i64> = BTreeMap::new();
    for line in found {
        *surplus.entry(line).or_default() += 1;
    }
    for line in expected {
        *surplus.entry(line).or_default() -= 1;
    }
    surplus.retain(|_, count| *count != 0);

    let examples: Vec<String> =
        surplus.iter().take(20).map(|(line, count)| format!("{count:+} {line}")).collect();
    anyhow::ensure!(
        surplus.is_empty(),
        "{} lines differ from the recount:\n{}",
        surplus.len(),
        examples.join("\n")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_record_does_not_hide_a_lost_one() {
        let mut records: Vec<String> = generate().take(10).flatten().collect();
        let expected = recount(&records).unwrap().rows;
        compare(&expected, &expected).unwrap();
        assert!(compare(&expected, &[&expected[..], &expected[..1]].concat()).is_err());

        records[1] = records[1 + CARRIERS as usize].clone();
        assert!(compare(&expected, &recount(&records).unwrap().rows).is_err());
    }
}
