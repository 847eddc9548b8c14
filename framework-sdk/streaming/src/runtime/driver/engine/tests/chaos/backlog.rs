//! A backlog in several ordered files: none of it is late, and windows close while the job catches up, whenever its
//! drivers die.

use std::fs;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::connectors::source::format::tests::gzip;
use crate::runtime::driver::engine::tests::engine::{Fixture, FnProbe, records, write};
use crate::runtime::driver::{EngineError, Point};
use crate::testing::seeds;

/// The time that one file covers: ten windows.
const DAY_MS: i64 = 1000;

/// Writes `count` records that are spread over one day, and returns their number.
fn write_day(fixture: &Fixture, name: &str, day: i64, count: i64) -> i64 {
    let text = format!("n,k,t\n{}", records(0..count, |n| day * DAY_MS + n * DAY_MS / count));
    let content = if name.ends_with(".gz") { gzip(text.as_bytes()) } else { text.into_bytes() };
    fs::write(fixture.input(name), content).unwrap();
    count
}

fn count_output(fixture: &Fixture) -> i64 {
    fixture.sums().values().map(|(count, _)| count).sum()
}

/// Runs an unbounded job until it has published `batch`, and returns its watermark.
async fn run_until(fixture: &Fixture, batch: u64) -> i64 {
    let probe = FnProbe::new(move |point, at| (point, at) == (Point::Published, batch));
    let changes = [("source.finite", false.into()), ("source.event_time.max_idle", "0s".into())];
    let stopped = fixture.run(&changes, probe).await;
    assert!(matches!(stopped, Err(EngineError::Stopped(_))), "{stopped:?}");

    let register = fixture.stored_register().await;
    assert_eq!(register["totals"]["dropped_late"], 0);
    register["committed"]["watermark_ms"].as_i64().unwrap_or(i64::MIN)
}

#[tokio::test(start_paused = true)]
async fn logs_of_any_density_are_not_late_after_seeded_kills() {
    for seed in seeds(6) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let fixture = Fixture::new();
        let mut total = 0;
        for host in 0..rng.random_range(2..7) {
            let count = [1, 4, 25][rng.random_range(0..3)];
            let extension = ["csv", "csv.gz"][rng.random_range(0..2)];
            for day in rng.random_range(0..2)..3 {
                total += write_day(&fixture, &format!("web{host}-day{day}.{extension}"), day, count + host);
            }
        }

        let register = loop {
            let stop = [Point::Planned, Point::BeforeCommit, Point::Committed][rng.random_range(0..3)];
            let mut left = rng.random_range(1..8);
            let probe = FnProbe::new(move |point, _| {
                left -= i32::from(point == stop);
                left == 0
            });
            match fixture.run(&[], probe).await {
                Err(EngineError::Stopped(_)) => {}
                finished => break finished.unwrap(),
            }
        };
        assert_eq!((register.totals.dropped_late, count_output(&fixture)), (0, total), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_watermark_keeps_up_with_a_month_of_daily_files_that_are_sorted_by_host() {
    let fixture = Fixture::new();
    for day in 0..30 {
        write_day(&fixture, &format!("a-day{day:02}.csv"), day, 15);
        write_day(&fixture, &format!("b-day{day:02}.csv.gz"), day, 4);
        write_day(&fixture, &format!("c-day{day:02}.csv"), day, 1);
    }
    fs::write(fixture.input("empty.csv"), "n,k,t\n").unwrap();

    // A day takes two batches.
    for batch in [20, 40, 56] {
        let day = run_until(&fixture, batch).await / DAY_MS;
        assert!(day >= batch.cast_signed() / 2 - 3, "day {day} after batch {batch}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_never_empties_does_not_hold_the_watermark() {
    let fixture = Fixture::new();
    for day in 0..12 {
        // Each day adds 30 records, of which 20 are read. A writer always has an incomplete file.
        write_day(&fixture, &format!("a-day{day:02}.csv"), day, 20);
        write_day(&fixture, &format!("b-day{day:02}.csv"), day, 10);
        fs::write(fixture.input(&format!("c-day{day:02}.csv.gz")), &gzip(b"n,k,t\n")[..12]).unwrap();

        let watermark_ms = run_until(&fixture, 2 * (day.cast_unsigned() + 1)).await;
        assert!(day < 6 || watermark_ms > (day / 2 - 2) * DAY_MS, "{watermark_ms} on day {day}");
    }
}

#[tokio::test(start_paused = true)]
async fn files_that_grew_or_were_rotated_during_an_outage_are_not_late() {
    let fixture = Fixture::new();
    let log = |host: i64, range| records(range, move |n| n * 20 + host);
    for host in 0..3 {
        write(&fixture.input(&format!("web{host}.csv")), &log(host, 0..3));
    }
    write(&fixture.input("silent.csv"), "9,k0,0\n");
    run_until(&fixture, 1).await;

    write(&fixture.input("web0.csv"), &log(0, 0..33));
    write(&fixture.input("web1.csv"), &log(1, 0..33));
    write(&fixture.input("web2.csv"), &log(2, 0..13));
    fs::rename(fixture.input("web2.csv"), fixture.input("web2.csv.1")).unwrap();
    write(&fixture.input("web2.csv"), &log(2, 13..33));

    let register = fixture.run_to_end(&[]).await.unwrap();
    assert_eq!((register.totals.dropped_late, count_output(&fixture)), (0, 100));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_file_that_is_deleted_releases_the_watermark() {
    let fixture = Fixture::new();
    write(&fixture.input("a.csv"), &records(0..30, |n| 100 * n));
    write(&fixture.input("b.csv"), "1,k1,50\n");
    let planned = FnProbe::new(|point, _| point == Point::Planned);
    fixture.run(&[("source.finite", false.into())], planned).await.unwrap_err();

    fs::remove_file(fixture.input("b.csv")).unwrap();
    assert_eq!(run_until(&fixture, 1).await, 40, "the plan decides, not what the directory has now");
    assert_eq!(run_until(&fixture, 2).await, 1890);
}

#[tokio::test(start_paused = true)]
async fn a_bad_or_future_first_record_does_not_make_its_file_late() {
    let fixture = Fixture::new();
    write_day(&fixture, "a.csv", 0, 40);
    let unusable = "x,k0,0\n1,k0,99999999999999\n".repeat(10);
    write(&fixture.input("b.csv"), &(unusable + &records(0..10, |n| n * 100)));

    let totals = fixture.run_to_end(&[("source.on_bad_record", "skip".into())]).await.unwrap().totals;
    assert_eq!((totals.dropped_late, totals.bad_records, count_output(&fixture)), (0, 20, 50));
}

#[tokio::test(start_paused = true)]
async fn a_released_position_keeps_its_watermark_and_says_that_the_result_is_incomplete() {
    let fixture = Fixture::new();
    write_day(&fixture, "a.csv", 0, 20);
    write_day(&fixture, "b.csv", 0, 10);
    fixture.run(&[], FnProbe::new(|point, _| point == Point::Planned)).await.unwrap_err();
    let mut stored = fixture.stored_register().await;
    stored["rules"] = "v2".into();
    fixture.register.replace(&stored);

    assert_eq!(fixture.run_to_end(&[]).await.unwrap().totals.dropped_late, 9);
    let note = fixture.stored_register().await["notes"][0].to_string();
    assert!(note.contains("the result is incomplete: 9 late records"), "{note}");
}
