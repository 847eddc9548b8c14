//! Tests that window results equal those computed from all records at once, however records are divided into slots and
//! batches, and whenever a new driver reloads the state.

pub(crate) mod reference;

use proptest::prelude::*;
use tepui_testkit::scale;

use self::reference::{Record, WindowSums, window_sums};
use super::*;
use crate::language::job::{Job, Rules, Window, edit};
use crate::language::value::Value;

const DELAY_MS: i64 = 40;

const JOB: &str = r#"
    name = "t"
    [source]
    kind = "files"
    path = "/in"
    columns = [{ name = "k" }, { name = "v", type = "int" }, { name = "t", type = "int" }]
    event_time = { column = "t", format = "unix_ms", watermark_delay = "40ms" }
    [aggregate]
    keys = ["k"]
    values = [{ function = "count", as = "n" }, { function = "sum", column = "v", as = "sum" }]
    [sink]
    kind = "files"
    path = "/out"
    [checkpoint]
    path = "/state"
"#;

fn job(window: Window) -> Job {
    let ms = |ms: i64| toml::Value::String(format!("{ms}ms"));
    let keys = match window {
        Window::Tumbling { size_ms, offset_ms } => {
            vec![("window.size", size_ms), ("window.offset", offset_ms)]
        }
        Window::Hopping { size_ms, every_ms, offset_ms } => {
            vec![("window.size", size_ms), ("window.every", every_ms), ("window.offset", offset_ms)]
        }
        Window::Session { session_gap_ms } => vec![("window.session_gap", session_gap_ms)],
        other => panic!("{other:?} is not tested here"),
    };
    let changes: Vec<_> = keys.into_iter().map(|(key, value)| (key, ms(value))).collect();
    let job = Job::from_toml_str(&edit(JOB, &changes).unwrap()).unwrap();
    assert_eq!(job.aggregate.as_ref().unwrap().window, window);
    // These tests close the groups of a table, which therefore must not be panes. `storage/state/` tests those.
    if sliding_windows::has_panes(&job) { job.with_rules(Rules::V2) } else { job }
}

/// Merges `delta` through its stored form.
pub(crate) fn merge(groups: &mut GroupTable, delta: &GroupTable) {
    let mut bytes = Vec::new();
    delta.write(&mut bytes);
    let (count, mut rest) = postcard::take_from_bytes::<u64>(&bytes).unwrap();
    let stored: Vec<_> = (0..count).map(|_| delta.layout().read_group(&mut rest).unwrap()).collect();
    groups.merge(&stored, false).unwrap();
}

/// Removes the groups that have ended at the watermark, and returns their rows.
pub(crate) fn close(aggregator: &Aggregator, groups: &mut GroupTable, watermark_ms: i64) -> Vec<Vec<Value>> {
    let mut ids = groups.take_closed(aggregator.find_cutoff(watermark_ms).unwrap());
    groups.sort(&mut ids);
    let mut rows = vec![Vec::new(); ids.len()];
    for (group, row) in merge_sorted(vec![(groups, &ids)]).zip(&mut rows) {
        aggregator.fill_row(groups.layout(), &group, row).unwrap();
    }
    groups.remove(&ids);
    rows
}

fn collect(closed: Vec<Vec<Value>>, seen: &mut WindowSums) {
    for row in closed {
        let [Value::Time(start), Value::Time(end), Value::Text(key), Value::Int(count), Value::Int(sum)] =
            &row[..]
        else {
            panic!("{row:?}")
        };
        let before = seen.insert((*start, *end, key.parse().unwrap()), (*count, *sum));
        assert_eq!(before, None, "{row:?} was emitted twice");
    }
}

/// One batch: the records of each slot, and whether the driver is replaced afterwards.
type Batch = (Vec<Vec<Record>>, bool);

/// Processes the batches as slots and drivers would.
fn run(job: &Job, batches: &[Batch]) -> WindowSums {
    let aggregator = Aggregator::new(job).unwrap();
    let (mut groups, mut deltas, mut seen) = (aggregator.new_table(), Vec::new(), WindowSums::new());
    let (mut newest, mut watermark) = (None, None);
    for (slots, replaced) in batches {
        for slot in slots {
            let mut partials = aggregator.new_table();
            for (key, at, amount) in slot {
                let row = [Value::Text(key.to_string()), Value::Int(*amount), Value::Int(*at)];
                assert_eq!(aggregator.observe(&mut partials, &row, *at, watermark), Ok(Observed::Added));
                newest = newest.max(Some(*at));
            }
            merge(&mut groups, &partials);
            deltas.push(partials);
        }
        watermark = watermark_ms(job, newest, false);
        let advance =
            |groups: &mut GroupTable| watermark.map(|at| close(&aggregator, groups, at)).unwrap_or_default();
        collect(advance(&mut groups), &mut seen);
        if *replaced {
            // Like `ShardedState::load`: replay every delta since the last base, including closed windows.
            let mut loaded = aggregator.new_table();
            deltas.iter().for_each(|delta| merge(&mut loaded, delta));
            advance(&mut loaded);
            let expected = close(&aggregator, &mut groups, i64::MAX);
            merge(&mut groups, &loaded);
            assert_eq!(close(&aggregator, &mut loaded, i64::MAX), expected);
        }
    }
    collect(close(&aggregator, &mut groups, i64::MAX), &mut seen);
    assert!(groups.is_empty());
    seen
}

fn windows() -> impl Strategy<Value = Window> {
    let sizes = (1i64..300).prop_flat_map(|size| (Just(size), 1..=size));
    prop_oneof![
        (1i64..300, -300i64..300)
            .prop_map(|(size, offset)| Window::Tumbling { size_ms: size, offset_ms: offset % size }),
        (sizes, -300i64..300).prop_map(|((size, every), offset)| Window::Hopping {
            size_ms: size,
            every_ms: every,
            offset_ms: offset % every
        }),
        (1i64..120).prop_map(|session_gap_ms| Window::Session { session_gap_ms }),
    ]
}

/// Generates batches in which no record is out of order by more than the watermark delay.
fn batches() -> impl Strategy<Value = Vec<Batch>> {
    let record = (0u8..3, 0i64..60, 0..=DELAY_MS, -9i64..99);
    let slot = prop::collection::vec(record, 0..6);
    let batch = (prop::collection::vec(slot, 1..4), any::<bool>());
    prop::collection::vec(batch, 0..9).prop_map(|batches| {
        let mut clock = -200;
        let mut stamp = |(key, step, behind, amount): (u8, i64, i64, i64)| {
            clock += step;
            (key, clock - behind, amount)
        };
        let mut slots = |slots: Vec<Vec<_>>| -> Vec<Vec<Record>> {
            slots.into_iter().map(|slot| slot.into_iter().map(&mut stamp).collect()).collect()
        };
        batches.into_iter().map(|(batch, replaced)| (slots(batch), replaced)).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scale(200, 2000)))]
    #[test]
    fn incremental_windows_match_the_reference_implementation(window in windows(), batches in batches()) {
        let records: Vec<Record> = batches.iter().flat_map(|(slots, _)| slots.iter().flatten()).copied().collect();
        prop_assert_eq!(run(&job(window), &batches), window_sums(window, &records));
    }
}

#[test]
fn a_record_merges_two_sessions_of_its_key() {
    let job = job(Window::Session { session_gap_ms: 100 });
    let slots = |records: &[Record]| (vec![records.to_vec()], true);
    // The record at 115 merges the first two sessions. The one at 250 is a full gap after 150 and starts a new session.
    // Records of another key merge nothing.
    let batches = [slots(&[(1, 20, 1), (1, 150, 2), (2, 60, 8)]), slots(&[(1, 115, 4), (1, 250, 16)])];
    let expected =
        WindowSums::from([((20, 250, 1), (3, 7)), ((60, 160, 2), (1, 8)), ((250, 350, 1), (1, 16))]);
    assert_eq!(run(&job, &batches), expected);
}

#[test]
fn records_behind_the_watermark_count_only_in_open_windows() {
    let add = |window, at, watermark| {
        let aggregator = Aggregator::new(&job(window)).unwrap();
        let mut partials = aggregator.new_table();
        let row = [Value::Text("1".into()), Value::Int(1), Value::Int(at)];
        let observed = aggregator.observe(&mut partials, &row, at, Some(watermark));
        (observed.unwrap(), partials.len())
    };
    let hopping = Window::Hopping { size_ms: 100, every_ms: 30, offset_ms: 0 };
    assert_eq!(add(hopping, 100, 100), (Observed::Added, 3), "the windows starting at 30, 60 and 90");
    assert_eq!(add(hopping, 100, 150), (Observed::Added, 2), "the window starting at 30 has ended");
    assert_eq!(add(hopping, 100, 190), (Observed::Late, 0));
    let session = Window::Session { session_gap_ms: 100 };
    assert_eq!(add(session, 100, 100), (Observed::Added, 1));
    assert_eq!(add(session, 99, 100), (Observed::Late, 0));
}
