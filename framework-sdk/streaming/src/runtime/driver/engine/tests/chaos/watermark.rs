//! Wrong times and wrong clocks in a running job: its problems, the room for late records, and the reset.

use std::fs;
use std::time::Duration;

use tepui_std_ext::clock::unix_time_ms;
use toml::Value;

use crate::language::job::{Job, edit};
use crate::runtime::driver::engine::tests::engine::{Fixture, FnProbe, records, write};
use crate::runtime::driver::{NoProbe, Point};
use crate::runtime::environment::{DriverOptions, ResetRequest};
use crate::storage::Disk;
use crate::tools::local::{JOB, published_files, run_with_options};

const HOUR_MS: i64 = 3_600_000;

fn build_live_job(fixture: &Fixture, changes: &[(&str, Value)]) -> Job {
    let live = edit(JOB, &[("source.finite", false.into()), ("batch.interval_ms", 1000.into())]).unwrap();
    let job = Job::from_toml_str(&edit(&live, changes).unwrap()).unwrap();
    job.with_base(fixture.input("").parent().unwrap()).unwrap()
}

/// Runs a driver for a simulated time.
async fn run_for(fixture: &Fixture, job: &Job, seconds: u64, watermark_reset: Option<ResetRequest>) {
    let options = DriverOptions { watermark_reset, ..DriverOptions::default() };
    let generation = fixture.register.next_generation();
    let driver = run_with_options(job, &fixture.register, generation, NoProbe, Disk::VOLATILE, options);
    tokio::time::timeout(Duration::from_millis(seconds * 1000 + 500), Box::pin(driver)).await.unwrap_err();
}

async fn list_problems(fixture: &Fixture) -> Vec<String> {
    let stored = fixture.stored_register().await;
    let problems = stored["problems"].as_array().into_iter().flatten();
    problems.map(|problem| problem["kind"].as_str().unwrap().to_owned()).collect()
}

fn count_output(fixture: &Fixture) -> i64 {
    fixture.sums().values().map(|(count, _)| count).sum()
}

fn read_dead_letters(job: &Job) -> String {
    let files = fs::read_dir(job.checkpoint.dead_letter_dir().path).into_iter().flatten();
    files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_file_that_follows_another_of_the_same_period_is_waited_for() {
    let fixture = Fixture::new();
    let job = build_live_job(&fixture, &[]);
    write(&fixture.input("a.csv"), &records(0..10, |n| n * 100 + 50));
    run_for(&fixture, &job, 3, None).await;
    let notes = &fixture.stored_register().await["notes"];
    assert_eq!(notes[0], "the watermark waits for input that may follow the new file a.csv");

    write(&fixture.input("b.csv"), &records(0..10, |n| n * 100 + 60));
    run_for(&fixture, &job, 12, None).await;
    assert_eq!(count_output(&fixture), 18);
    let note = fixture.stored_register().await["notes"][0].to_string();
    assert!(note.contains("waits for a later record"), "{note}");
}

#[tokio::test(start_paused = true)]
async fn a_reset_happens_once_revives_no_closed_window_and_ends_the_problems() {
    let fixture = Fixture::new();
    let job = build_live_job(&fixture, &[]);
    let ahead_ms = unix_time_ms().cast_signed() + 2 * HOUR_MS;
    write(&fixture.input("a.csv"), &records(0..20, |n| if n < 10 { n } else { ahead_ms }));
    let as_release =
        [("source.event_time.allow_future", true.into()), ("source.event_time.max_idle", "0s".into())];
    run_for(&fixture, &build_live_job(&fixture, &as_release), 3, None).await;

    write(&fixture.input("b.csv"), &records(20..30, |_| 100));
    run_for(&fixture, &job, 3, None).await;
    assert_eq!(list_problems(&fixture).await, ["late_records", "watermark_ahead"]);

    // This attempt has already kept its records as late.
    write(&fixture.input("c.csv"), &records(30..40, |n| n * 100));
    let before_commit = FnProbe::new(|point, _| point == Point::BeforeCommit);
    fixture.run(&[("source.finite", false.into())], before_commit).await.unwrap_err();

    let request = ResetRequest { id: "first".to_owned(), to_ms: None };
    run_for(&fixture, &job, 12, Some(request.clone())).await;
    assert!(list_problems(&fixture).await.is_empty());
    run_for(&fixture, &job, 0, Some(request)).await;
    assert_eq!(fixture.stored_register().await["committed"]["watermark_ms"], 3800);

    assert_eq!(fixture.run_to_end(&[]).await.unwrap().totals.dropped_late, 10);
    assert_eq!((count_output(&fixture), read_dead_letters(&job).lines().count()), (30, 10));
}

#[tokio::test(start_paused = true)]
async fn late_records_beyond_the_bound_are_reported_and_a_purge_makes_room() {
    let fixture = Fixture::new();
    let changes =
        [("source.event_time.max_late_size", "2KiB".into()), ("source.event_time.max_idle", "0s".into())];
    let job = build_live_job(&fixture, &changes);
    write(&fixture.input("a.csv"), &records(0..50, |n| if n < 10 { 1000 } else { 0 }));
    run_for(&fixture, &job, 6, None).await;

    let kept = read_dead_letters(&job);
    assert!((1..=2048).contains(&kept.len()), "{kept}");
    assert_eq!(fixture.stored_register().await["kept_late"]["lost"], 40 - kept.lines().count());
    assert_eq!(list_problems(&fixture).await, ["late_records", "late_records_lost"]);

    let problems = fixture.stored_register().await["problems"].to_string();
    assert!(problems.contains("move the files of dead-letters/"), "{problems}");
    let moved = tempfile::tempdir().unwrap();
    for file in fs::read_dir(job.checkpoint.dead_letter_dir().path).unwrap().map(Result::unwrap) {
        fs::rename(file.path(), moved.path().join(file.file_name())).unwrap();
    }
    write(&fixture.input("b.csv"), &records(50..53, |_| 0));
    run_for(&fixture, &job, 1, None).await;
    assert_eq!(read_dead_letters(&job).lines().count(), 3);
    assert_eq!(list_problems(&fixture).await, ["late_records"]);

    write(&fixture.input("c.csv"), &records(53..56, |_| 0));
    run_for(&fixture, &job, 1, None).await;
    assert_eq!(list_problems(&fixture).await, ["late_records", "late_records_lost"]);
    run_for(&fixture, &build_live_job(&fixture, &changes[1..]), 1, None).await;
    assert_eq!(list_problems(&fixture).await, ["late_records"], "a higher bound ends the problem too");
}

#[tokio::test(start_paused = true)]
async fn a_large_share_of_bad_records_is_a_problem_until_it_ends() {
    let fixture = Fixture::new();
    let job = build_live_job(&fixture, &[("source.on_bad_record", "skip".into())]);
    write(&fixture.input("a.csv"), &"x,k0,0\n".repeat(5));
    run_for(&fixture, &job, 1, None).await;
    assert_eq!(list_problems(&fixture).await, ["bad_records"]);

    write(&fixture.input("b.csv"), &records(0..50, |n| n));
    run_for(&fixture, &job, 6, None).await;
    assert!(list_problems(&fixture).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_record_that_misses_some_of_its_hopping_windows_is_kept_and_reported() {
    for every in ["50ms", "10ms"] {
        let fixture = Fixture::new();
        write(&fixture.input("a.csv"), &(records(0..10, |_| 1015) + "10,k0,960\n11,k0,1001\n"));
        fixture.run_to_end(&[("window.every", every.into())]).await.unwrap();

        let kept = read_dead_letters(&build_live_job(&fixture, &[]));
        assert!(
            kept.lines().count() == 1 && kept.contains("00.960Z is only in those of its windows"),
            "{kept}"
        );
        assert_eq!(list_problems(&fixture).await, ["late_records"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_plan_from_a_slow_clock_does_not_fail_its_successor() {
    let fixture = Fixture::new();
    let now_ms = unix_time_ms().cast_signed();
    write(&fixture.input("a.csv"), &records(0..5, |_| now_ms));
    fixture.run(&[], FnProbe::new(|point, _| point == Point::Planned)).await.unwrap_err();

    let mut stored = fixture.stored_register().await;
    stored["plan"]["batch_time_ms"] = 0.into();
    stored["stamp"]["steady_ms"] = 0.into();
    fixture.register.replace(&stored);
    fixture.run_to_end(&[]).await.unwrap();
    assert_eq!(count_output(&fixture), 5);
}

#[tokio::test(start_paused = true)]
async fn a_jump_begins_a_new_total_of_its_key_unless_it_is_ahead_of_the_clock() {
    let now_ms = unix_time_ms().cast_signed();
    let past_ms = now_ms - 100 * HOUR_MS;
    for (right_ms, place, deduplicates, totals) in [
        (now_ms, 29, false, &["30"][..]),
        (now_ms, 29, true, &["30"]),
        (past_ms, 15, false, &["29", "1"]),
        (past_ms, 25, false, &["29", "1"]),
    ] {
        let fixture = Fixture::new();
        let rows = records(0..30, |n| if n == place { right_ms + 2 * HOUR_MS } else { right_ms });
        write(&fixture.input("a.csv"), &rows);

        let mut table: toml::Table = build_live_job(&fixture, &[]).as_toml().parse().unwrap();
        table.remove("window");
        if deduplicates {
            table.extend("deduplicate = { keys = ['n'], within = '1m' }".parse::<toml::Table>().unwrap());
        }
        let aggregate: toml::Table =
            "expire_after = '30m'\nvalues = [{ function = 'count', as = 'n' }]".parse().unwrap();
        table.insert("aggregate".to_owned(), aggregate.into());
        let job = Job::from_toml_str(&table.to_string()).unwrap();
        run_for(&fixture, &job, 4, None).await;

        let last = published_files(&job.sink.path).unwrap().pop().unwrap();
        assert_eq!(fs::read_to_string(last).unwrap().lines().skip(1).collect::<Vec<_>>(), totals);
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_last_record_nor_the_idle_timeout_moves_the_watermark_to_an_earlier_outlier() {
    for (key, last_ms) in
        [("source.event_time.max_idle", 900 * HOUR_MS), ("source.event_time.idle_timeout", 19)]
    {
        let fixture = Fixture::new();
        let rows = records(0..19, |n| if n == 15 { 24 * HOUR_MS } else { n }) + &records(19..20, |_| last_ms);
        write(&fixture.input("a.csv"), &rows);
        run_for(&fixture, &build_live_job(&fixture, &[(key, "2s".into())]), 8, None).await;
        assert_eq!(fixture.stored_register().await["committed"]["watermark_ms"], 100, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_record_that_an_unconfirmed_time_makes_late_is_a_problem_that_names_it() {
    let outlier = records(10..11, |_| HOUR_MS);
    let filtered = records(100..110, |_| HOUR_MS);
    let confirmed = records(10..20, |_| HOUR_MS);
    let by_outlier = "the record with the time 1970-01-01T01:00:00";
    let by_filtered = "filtered records that had reached the time 1970-01-01T01:00:00";
    for (ending, max_idle, next_ms, late, cause) in [
        (&outlier, "2s", 1060, 1, Some(by_outlier)),
        (&filtered, "2s", 1060, 1, Some(by_filtered)),
        // The remedy.
        (&outlier, "1m", 1060, 0, None),
        (&filtered, "1m", 1060, 0, None),
        // A sparse stream continues.
        (&outlier, "2s", HOUR_MS, 0, None),
        // These are late without a guess.
        (&outlier, "2s", 900, 1, None),
        (&confirmed, "2s", 1060, 1, None),
    ] {
        let fixture = Fixture::new();
        let filter: toml::Table = "filter = 'n < 100'".parse().unwrap();
        let operators = Value::Array(vec![filter.into()]);
        let job = build_live_job(
            &fixture,
            &[("source.event_time.max_idle", max_idle.into()), ("operators", operators)],
        );
        write(&fixture.input("a.csv"), &(records(0..10, |_| 1050) + ending.as_str()));
        run_for(&fixture, &job, 8, None).await;

        write(&fixture.input("b.csv"), &records(20..21, |_| next_ms));
        run_for(&fixture, &job, 3, None).await;

        let stored = fixture.stored_register().await;
        assert_eq!(stored["totals"]["dropped_late"], late, "{stored}");
        let kinds = list_problems(&fixture).await;
        match cause {
            Some(cause) => {
                assert_eq!(kinds, ["windows_closed_early"], "{stored}");
                let problem = stored["problems"][0].to_string();
                assert!(problem.contains(cause) && problem.contains("file a.csv"), "{problem}");
            }
            None => assert!(kinds.is_empty(), "{stored}"),
        }
    }
}
