//! Crash tests of deduplication, running aggregates, calendar windows and late dead letters, over unsorted input.
//!
//! The reference keeps every record and computes each row from scratch. The batch size is fixed per seed, so that it
//! can ask the tracker for each watermark; the numbers of slots and shards change with every driver.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::{Scenario, SeedReport, SinkKind, assert_exactly_once, run_with_faults};
use crate::language::job::{Job, Rules};
use crate::language::time::format_rfc3339_ms;
use crate::language::value::Value;
use crate::operators::watermark::{BatchContext, RecentTimes, WatermarkPolicy, WatermarkTracker};
use crate::storage::register::RegisterStore;
use crate::testing::seeds;
use crate::tools::local::published_files;

/// Times here are hours from 2024-03-29T00:00 in Berlin, where the third day has 23 hours.
const ORIGIN_MS: i64 = 1_711_666_800_000;
const BERLIN_MIDNIGHTS: [i64; 10] = [-24, 0, 24, 48, 71, 95, 119, 143, 167, 191];
const DELAY_HOURS: i64 = 2;
const WITHIN_HOURS: i64 = 7;
const GAP_HOURS: i64 = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Grouping {
    None,
    Running,
    Expiring,
    Days,
    Hopping,
    Sessions,
}

#[derive(Clone, Copy)]
struct Record {
    seq: usize,
    hour: i64,
    key: u8,
    id: Option<u8>,
    /// Read as a float. Adding these in floating point would lose the small ones.
    amount: i128,
}

impl Record {
    fn line(&self) -> String {
        let id = self.id.map(|id| id.to_string()).unwrap_or_default();
        format!("{},{},{},{id},{}", self.seq, format_hour(self.hour), self.key, format_float(self.amount))
    }
}

fn format_hour(hour: i64) -> String {
    format_rfc3339_ms(ORIGIN_MS + hour * 3_600_000)
}

fn format_float(exact: i128) -> String {
    let mut text = String::new();
    Value::float(exact as f64).unwrap().write_text(&mut text);
    text
}

/// Returns the key and the aggregates of one group.
fn summarize(mut group: Vec<Record>) -> String {
    group.sort_by_key(|record| (record.hour, record.seq));
    let ids: BTreeSet<u8> = group.iter().filter_map(|record| record.id).collect();
    let (first, last) = (group[0], group[group.len() - 1]);
    let sum = format_float(group.iter().map(|record| record.amount).sum());
    format!("{},{},{},{},{},{sum}", first.key, group.len(), ids.len(), first.seq, last.seq)
}

/// Splits the records of `key` into runs without a gap.
fn split_runs(kept: &[(Record, i64)], key: u8, gap: i64) -> Vec<Vec<Record>> {
    let mut own: Vec<Record> = kept.iter().map(|(record, _)| *record).filter(|r| r.key == key).collect();
    own.sort_by_key(|record| record.hour);
    own.chunk_by(|a, b| b.hour - a.hour < gap).map(<[Record]>::to_vec).collect()
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    rows: Vec<String>,
    late: Vec<String>,
    duplicates: u64,
}

#[derive(Clone)]
struct Workload {
    grouping: Grouping,
    deduplicates: bool,
    batch_records: usize,
    records: Vec<Record>,
}

impl Workload {
    fn new(seed: u64, rng: &mut SmallRng) -> Self {
        use Grouping::{Days, Expiring, Hopping, Running, Sessions};
        let grouping = [Grouping::None, Running, Expiring, Days, Hopping, Sessions][seed as usize % 6];
        let batch_records = rng.random_range(5..25);
        let record = |seq: usize| {
            let disorder = if rng.random_bool(0.2) { 20 } else { 4 };
            Record {
                seq,
                hour: seq as i64 - rng.random_range(0..disorder),
                key: rng.random_range(0..3),
                id: rng.random_range(0..7u8).checked_sub(1),
                amount: [1 << 70, -(1 << 70), 1, 3, -7][rng.random_range(0..5)],
            }
        };
        let deduplicates = grouping == Grouping::None || seed % 12 >= 6;
        Self { grouping, deduplicates, batch_records, records: (0..120).map(record).collect() }
    }

    fn job(&self, rng: &mut SmallRng, root: &Path) -> Job {
        let (slots, shards) = (rng.random_range(1..5), rng.random_range(1..5));
        let mut text = format!(
            "name = 'stateful'\nslots = {slots}\ncheckpoint = {{ path = 'state', shards = {shards} }}\n\
             batch = {{ interval_ms = 10, max_records = {} }}\nbackpressure.enabled = false\n\
             sink = {{ kind = 'files', path = 'out' }}\n[source]\nkind = 'files'\npath = 'in'\nfinite = true\n\
             columns = [{{ name = 'seq' }}, {{ name = 'time', type = 'time' }}, {{ name = 'key' }}, \
             {{ name = 'id' }}, {{ name = 'amount', type = 'float' }}]\n\
             event_time = {{ column = 'time', watermark_delay = '{DELAY_HOURS}h', on_late = 'dead_letter' }}\n",
            self.batch_records
        );
        if self.deduplicates {
            text += &format!("[deduplicate]\nkeys = ['id']\nwithin = '{WITHIN_HOURS}h'\n");
        }
        if self.grouping != Grouping::None {
            text += "[aggregate]\nkeys = ['key']\nvalues = [{ function = 'count', as = 'n' }, \
                     { function = 'count_distinct', column = 'id', as = 'ids' }, \
                     { function = 'first', column = 'seq', as = 'first' }, \
                     { function = 'last', column = 'seq', as = 'last' }, \
                     { function = 'sum', column = 'amount', as = 'sum' }]\n";
        }
        text += &match self.grouping {
            Grouping::None | Grouping::Running => String::new(),
            Grouping::Expiring => format!("expire_after = '{GAP_HOURS}h'"),
            Grouping::Days => "[window]\nsize = '1 day'\nzone = 'Europe/Berlin'".to_owned(),
            Grouping::Hopping => "[window]\nsize = '6h'\nevery = '3h'\noffset = '-1h'".to_owned(),
            Grouping::Sessions => format!("[window]\nsession_gap = '{GAP_HOURS}h'"),
        };
        Job::from_toml_str(&text).unwrap().with_base(root).unwrap().with_rules(self.rules())
    }

    /// Under the earlier rules a finite job emits each update, as an endless one does.
    fn rules(&self) -> Rules {
        let is_running = matches!(self.grouping, Grouping::Running | Grouping::Expiring);
        if is_running { Rules::V2 } else { Rules::V3 }
    }

    /// Returns the day or hopping windows that include `hour` and are open at `watermark`.
    fn open_windows(&self, hour: i64, watermark: i64) -> Vec<(i64, i64)> {
        let mut windows: Vec<_> = match self.grouping {
            Grouping::Days => BERLIN_MIDNIGHTS.windows(2).map(|day| (day[0], day[1])).collect(),
            Grouping::Hopping => (-10..50).map(|n| (3 * n, 3 * n + 6)).collect(),
            _ => Vec::new(),
        };
        windows.retain(|(start, end)| (*start..*end).contains(&hour) && *end > watermark);
        windows
    }

    fn is_late(&self, hour: i64, watermark: i64) -> bool {
        (self.deduplicates && hour + WITHIN_HOURS <= watermark)
            || match self.grouping {
                Grouping::Days | Grouping::Hopping => self.open_windows(hour, watermark).is_empty(),
                Grouping::Sessions => hour < watermark,
                Grouping::Expiring => hour + GAP_HOURS < watermark,
                _ => false,
            }
    }

    fn expected(&self, policy: &WatermarkPolicy) -> Outcome {
        let mut tracker = WatermarkTracker::default();
        // Under the earlier rules, the unread part of a file does not hold the watermark.
        let mut reached_ms = (self.rules() == Rules::V2).then_some(i64::MAX);
        let context =
            BatchContext { clock_ms: i64::MAX, unread: [("", None)].into(), ..BatchContext::default() };
        let (mut outcome, mut kept, mut watermark) = (Outcome::default(), Vec::new(), i64::MIN);
        for batch in self.records.chunks(self.batch_records) {
            let mut updated = BTreeSet::new();
            let mut times = RecentTimes::default();
            for record in batch {
                let is_same = |(r, _): &(Record, i64)| {
                    r.id.is_some() && r.id == record.id && (r.hour - record.hour).abs() < WITHIN_HOURS
                };
                times.last_ms = Some(record.hour * 3_600_000);
                if self.is_late(record.hour, watermark) {
                    outcome.late.push(record.line());
                    continue;
                }

                times.counted_ms.push(record.hour * 3_600_000);
                if self.open_windows(record.hour, watermark) != self.open_windows(record.hour, i64::MIN) {
                    outcome.late.push(record.line());
                }
                if self.deduplicates && kept.iter().any(is_same) {
                    outcome.duplicates += 1;
                } else {
                    kept.push((*record, watermark));
                    updated.insert(record.key);
                }
            }
            reached_ms = reached_ms.max(tracker.observe(&[times], policy, &context).remove(""));
            watermark = reached_ms.min(tracker.latest_ms()).unwrap() / 3_600_000 - DELAY_HOURS;
            let gap = match self.grouping {
                Grouping::Running => i64::MAX,
                Grouping::Expiring => GAP_HOURS,
                _ => continue,
            };
            let is_updated = |run: &&Vec<Record>| run.iter().any(|r| r.seq >= batch[0].seq);
            for key in updated {
                let runs = split_runs(&kept, key, gap);
                let (current, earlier) = runs.split_last().unwrap();
                let written = earlier.iter().filter(is_updated).chain([current]);
                outcome.rows.extend(written.cloned().map(summarize));
            }
        }
        match self.grouping {
            Grouping::None => outcome.rows.extend(kept.iter().map(|(record, _)| record.line())),
            _ => outcome.rows.extend(self.window_rows(&kept)),
        }
        outcome
    }

    fn window_rows(&self, kept: &[(Record, i64)]) -> Vec<String> {
        let mut groups: BTreeMap<(i64, i64, u8), Vec<Record>> = BTreeMap::new();
        for (record, watermark) in kept {
            for (start, end) in self.open_windows(record.hour, *watermark) {
                groups.entry((start, end, record.key)).or_default().push(*record);
            }
        }
        if self.grouping == Grouping::Sessions {
            for run in (0..3).flat_map(|key| split_runs(kept, key, GAP_HOURS)) {
                groups.insert((run[0].hour, run[run.len() - 1].hour + GAP_HOURS, run[0].key), run);
            }
        }
        let row = |((start, end, _), group)| {
            format!("{},{},{}", format_hour(start), format_hour(end), summarize(group))
        };
        groups.into_iter().map(row).collect()
    }
}

/// Reads the published rows and dead letters, in the order of batches and slots.
fn read_outcome(root: &Path, duplicates: u64) -> Outcome {
    let mut outcome = Outcome { duplicates, ..Outcome::default() };
    for file in published_files(&root.join("out")).unwrap() {
        outcome.rows.extend(fs::read_to_string(file).unwrap().lines().skip(1).map(str::to_owned));
    }
    let letters = fs::read_dir(root.join("state/dead-letters")).into_iter().flatten();
    for file in letters.map(|entry| entry.unwrap().path()).collect::<BTreeSet<_>>() {
        for line in fs::read_to_string(file).unwrap().lines() {
            let letter: serde_json::Value = serde_json::from_str(line).unwrap();
            assert!(letter["reason"].as_str().unwrap().starts_with("late"), "{line}");
            outcome.late.push(letter["record"].as_str().unwrap().to_owned());
        }
    }
    outcome
}

async fn run_seed(seed: u64) -> (u64, SeedReport) {
    let (mut rng, dir) = (SmallRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
    let (workload, root) = (Workload::new(seed, &mut rng), dir.path());
    let lines: String = workload.records.iter().map(|record| record.line() + "\n").collect();
    fs::create_dir(root.join("in")).unwrap();
    fs::write(root.join("in/a.csv"), format!("seq,time,key,id,amount\n{lines}")).unwrap();
    let scenario = Scenario::new(SinkKind::Files);
    let (register, mut report) = run_with_faults(&mut rng, &scenario, |rng| workload.job(rng, root)).await;
    let stored = register.writer(0).get().await.unwrap().unwrap().value;
    let stored: serde_json::Value = serde_json::from_slice(&stored).unwrap();
    let total = |name: &str| stored["totals"][name].as_u64().unwrap();
    let policy =
        WatermarkPolicy::new(&Workload { deduplicates: true, ..workload.clone() }.job(&mut rng, root))
            .unwrap();
    let mut found = read_outcome(root, total("filtered"));
    let expected = workload.expected(&policy);
    if workload.grouping == Grouping::Sessions {
        found.rows.sort();
    }
    if workload.grouping == Grouping::Hopping {
        assert!(
            total("output_files") > stored["committed"]["batch"].as_u64().unwrap(),
            "no batch has several parts"
        );
    }
    if found != expected || (total("dropped_late"), total("bad_records")) != (expected.late.len() as u64, 0) {
        report.recount = Some(format!("{:?}: {found:?}, expected {expected:?}", workload.grouping));
    }
    (seed, report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stateful_pipelines_match_the_reference_despite_driver_faults() {
    let mut reports = Vec::new();
    for chunk in seeds(48).collect::<Vec<_>>().chunks(12) {
        reports.extend(chunk.iter().copied().map(run_seed).collect::<JoinSet<_>>().join_all().await);
    }
    let (pauses, rejected) = assert_exactly_once(reports);
    if std::env::var_os("TEPUI_STREAM_SEED").is_none() {
        assert!(pauses > 15 && rejected > 5, "the seeds produced too few stale drivers or fenced writes");
    }
}
