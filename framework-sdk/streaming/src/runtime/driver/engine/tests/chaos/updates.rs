//! Rows that are revised, batch by batch and with a new driver for each: stragglers, and changes of the job.

use std::fs;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::language::job::Job;
use crate::runtime::driver::NoProbe;
use crate::runtime::driver::engine::tests::engine::{Fixture, write};
use crate::storage::Disk;
use crate::testing::seeds;
use crate::tools::local::{published_files, run_generation};

const EXPIRING: &str = "SELECT k, count(*) FROM source GROUP BY k, expire_after(INTERVAL '10 seconds')";
const WINDOWS: &str = "SELECT extract(epoch FROM window_start)::bigint AS s, k, count(*) FROM source \
                       GROUP BY k, date_bin(INTERVAL '10 seconds', event_time())";

struct Stream {
    fixture: Fixture,
    delay: &'static str,
    max_idle: &'static str,
    batch_records: usize,
    input: String,
    read_files: usize,
}

impl Stream {
    fn new(delay: &'static str) -> Self {
        Self {
            fixture: Fixture::new(),
            delay,
            max_idle: "0s",
            batch_records: 100_000,
            input: String::new(),
            read_files: 0,
        }
    }

    fn build_job(&self, sql: &str) -> Job {
        let text = format!(
            "name = 'revised'\nsql = \"{sql}\"\nsink = {{ kind = 'files', path = 'out' }}\ncheckpoint.path = 'state'
            batch.max_records = {}\n[source]\nkind = 'files'\npath = 'in'
            columns = [{{ name = 'n', type = 'int' }}, {{ name = 'k' }}, {{ name = 't', type = 'int' }}]
            event_time = {{ column = 't', format = 'unix_ms', max_idle = '{}', watermark_delay = '{}' }}",
            self.batch_records, self.max_idle, self.delay
        );
        Job::from_toml_str(&text).unwrap().with_base(self.fixture.input("").parent().unwrap()).unwrap()
    }

    /// Appends records with these keys and seconds, runs a driver, and returns the rows that it has written.
    async fn run(&mut self, sql: &str, records: &[(&str, i64)]) -> String {
        for (key, second) in records {
            self.input += &format!("{second},{key},{}\n", second * 1000);
        }
        write(&self.fixture.input("a.csv"), &self.input);

        let job = self.build_job(sql);
        let register = &self.fixture.register;
        let driver = run_generation(&job, register, register.next_generation(), NoProbe, Disk::VOLATILE);
        tokio::time::timeout(Duration::from_millis(3500), Box::pin(driver)).await.unwrap_err();

        let files = published_files(&job.sink.path).unwrap();
        let mut rows = Vec::new();
        for file in &files[self.read_files..] {
            rows.extend(fs::read_to_string(file).unwrap().lines().skip(1).map(str::to_owned));
        }
        self.read_files = files.len();
        rows.join(" ")
    }

    fn read_dead_letters(&self) -> String {
        let files = fs::read_dir(self.fixture.input("../state/dead-letters")).into_iter().flatten();
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect()
    }

    /// Returns the rows `k, count, min, max` of the totals of a key in order of time, without its late records.
    fn list_totals(&self, key: &str, expiry: i64) -> Vec<String> {
        let mut lines: Vec<&str> = self.input.lines().collect();
        for letter in self.read_dead_letters().lines() {
            let letter: serde_json::Value = serde_json::from_str(letter).unwrap();
            let position = lines.iter().position(|line| letter["record"] == *line).unwrap();
            lines.remove(position);
        }

        let own = lines.iter().filter_map(|line| line.split_once(&format!(",{key},")));
        let mut seconds: Vec<i64> = own.map(|(second, _)| second.parse().unwrap()).collect();
        seconds.sort_unstable();

        let totals = seconds.chunk_by(|a, b| b - a < expiry);
        totals.map(|run| format!("{key},{},{},{}", run.len(), run[0], run[run.len() - 1])).collect()
    }

    /// Returns the number of late records, after checking that each is kept.
    async fn count_late(&self) -> usize {
        let count = self.read_dead_letters().matches("\"late: ").count();
        assert_eq!(self.fixture.stored_register().await["totals"]["dropped_late"], count);
        count
    }
}

#[tokio::test(start_paused = true)]
async fn a_straggler_of_an_expired_key_is_added_to_its_total_or_is_late() {
    // The key expires at 113.
    for (watermark, straggler, row, late) in [
        (112, 102, "a,5", 0),
        (114, 105, "a,5", 0),
        (122, 112, "a,5", 0),
        (123, 112, "", 1),
        (200, 101, "", 1),
        // This one begins a new total, as it would have in order.
        (123, 113, "a,1", 0),
    ] {
        let mut stream = Stream::new("0s");
        assert_eq!(stream.run(EXPIRING, &[("a", 100), ("a", 101), ("a", 102), ("a", 103)]).await, "a,4");
        assert_eq!(stream.run(EXPIRING, &[("b", watermark); 20]).await, "b,20");
        assert_eq!(stream.run(EXPIRING, &[("a", straggler)]).await, row, "{straggler} at {watermark}");
        assert_eq!(stream.count_late().await, late, "{straggler} at {watermark}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_straggler_does_not_replace_a_total_whose_time_is_unconfirmed() {
    let sql = "SELECT k, sum(n) FROM source GROUP BY k, expire_after(INTERVAL '30 seconds')";
    for delay in ["0s", "1s", "10s", "3m"] {
        let mut stream = Stream { max_idle: "30s", ..Stream::new(delay) };
        assert_eq!(stream.run(sql, &[("a", 10), ("a", 45)]).await, "a,10 a,45");
        assert_eq!(stream.run(sql, &[("a", 14)]).await, "a,24 a,45", "{delay}");
        assert_eq!(stream.run(sql, &[("a", 46)]).await, "a,91", "{delay}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_row_of_a_key_is_its_newest_total_and_each_record_is_in_a_total_or_late() {
    for seed in seeds(24) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let expiry = [3, 10, 30][rng.random_range(0..3)];
        let sql = format!(
            "SELECT k, count(*), min(n), max(n) FROM source GROUP BY k, expire_after(INTERVAL '{expiry} seconds')"
        );
        let mut stream = Stream::new(["0s", "1s", "10s", "3m"][rng.random_range(0..4)]);
        stream.max_idle = ["0s", "1s", "30s"][rng.random_range(0..3)];

        let mut now = 1000;
        let mut written = Vec::new();
        for _ in 0..8 {
            let mut records = Vec::new();
            for _ in 0..rng.random_range(1..7) {
                now += [0, 1, 1, 2, expiry - 1, expiry, expiry * 5][rng.random_range(0..7)];
                let behind = if rng.random_bool(0.4) { rng.random_range(0..expiry * 6) } else { 0 };
                records.push((["a", "b"][rng.random_range(0..2)], now - behind));
            }

            // Each driver runs one batch or several.
            stream.batch_records = [2, 100][rng.random_range(0..2)];
            written.extend(stream.run(&sql, &records).await.split_whitespace().map(str::to_owned));
            stream.count_late().await;

            for key in ["a", "b"] {
                let totals = stream.list_totals(key, expiry);
                assert_eq!(written.iter().rfind(|row| row.starts_with(key)), totals.last(), "seed {seed}");
                assert!(totals.iter().all(|total| written.contains(total)), "seed {seed}: {totals:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_whose_rules_keep_no_late_records_still_counts_an_old_record() {
    let mut stream = Stream::new("0s");
    assert_eq!(stream.run(EXPIRING, &[("a", 200); 20]).await, "a,20");
    let mut stored = stream.fixture.stored_register().await;
    stored["rules"] = "v3".into();
    stream.fixture.register.replace(&stored);

    assert_eq!(stream.run(EXPIRING, &[("a", 100)]).await, "a,21");
    assert_eq!(stream.count_late().await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_advice_on_late_records_names_updates_if_the_job_can_switch_to_them() {
    let updating = format!("{WINDOWS} EMIT CHANGES");
    for (sql, is_named) in [(WINDOWS, true), (&updating, false), (EXPIRING, false)] {
        let mut stream = Stream::new("0s");
        stream.run(sql, &[("a", 200); 20]).await;
        stream.run(sql, &[("a", 100); 20]).await;

        let problems = stream.fixture.stored_register().await["problems"].to_string();
        assert!(problems.contains("late_records"), "{problems}");
        assert_eq!(problems.contains("EMIT CHANGES"), is_named, "{problems}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_older_record_does_not_replace_the_latest_row_of_an_expired_key() {
    let sql = "SELECT k, n FROM source \
               QUALIFY row_number() OVER (PARTITION BY k, expire_after(INTERVAL '10 seconds') ORDER BY t DESC) = 1";
    for (watermark, straggler, late) in [(110, 100, 0), (120, 100, 1), (120, 102, 1)] {
        let mut stream = Stream::new("0s");
        assert_eq!(stream.run(sql, &[("a", 103)]).await, "a,103");
        stream.run(sql, &[("b", watermark); 20]).await;
        assert_eq!(stream.run(sql, &[("a", straggler)]).await, "", "{straggler} at {watermark}");
        assert_eq!(stream.count_late().await, late, "{straggler} at {watermark}");
    }
}

#[tokio::test(start_paused = true)]
async fn records_before_the_current_total_of_their_key_get_a_row_that_precedes_it() {
    let mut stream = Stream::new("1h");
    assert_eq!(stream.run(EXPIRING, &[("a", 200); 20]).await, "a,20");
    assert_eq!(stream.run(EXPIRING, &[("a", 100), ("a", 101)]).await, "a,2 a,20");
    assert_eq!(stream.count_late().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_window_is_written_with_each_change_and_not_again_when_it_closes() {
    let sql = format!("{WINDOWS} EMIT CHANGES");
    let mut stream = Stream::new("20s");
    assert_eq!(stream.run(&sql, &[("a", 101), ("b", 102), ("a", 111)]).await, "100,a,1 100,b,1 110,a,1");
    assert_eq!(stream.run(&sql, &[("a", 103)]).await, "100,a,2");
    assert_eq!(stream.run(&sql, &[("c", 130); 20]).await, "130,c,20");
    assert_eq!(stream.run(&sql, &[("a", 104), ("a", 112)]).await, "110,a,2");

    assert_eq!(stream.count_late().await, 1);
    assert_eq!(stream.fixture.stored_register().await["totals"]["windows_closed"], 1);
}

#[tokio::test(start_paused = true)]
async fn a_switch_to_updates_writes_the_open_windows_each_time() {
    let updating = format!("{WINDOWS} EMIT CHANGES");
    let mut stream = Stream::new("1h");
    assert_eq!(stream.run(WINDOWS, &[("a", 101), ("b", 102)]).await, "");
    assert_eq!(stream.run(&updating, &[]).await, "100,a,1 100,b,1");
    assert_eq!(stream.run(&updating, &[]).await, "");
    assert_eq!(stream.run(WINDOWS, &[("a", 103)]).await, "");
    assert_eq!(stream.run(&updating, &[]).await, "100,a,2 100,b,1");
}

#[tokio::test(start_paused = true)]
async fn a_changed_live_ranking_is_written_again() {
    let rank = |order: &str| {
        format!(
            "SELECT row_number() OVER (ORDER BY {order}) AS place, k FROM source GROUP BY k QUALIFY place <= 2"
        )
    };
    let mut stream = Stream::new("0s");
    assert_eq!(
        stream.run(&rank("count(*) DESC"), &[("a", 1), ("b", 2), ("c", 3), ("c", 4)]).await,
        "1,c 2,a"
    );
    assert_eq!(stream.run(&rank("count(*)"), &[]).await, "1,a 2,b");
}

#[tokio::test(start_paused = true)]
async fn the_top_records_of_an_open_window_are_revised() {
    let sql = "SELECT extract(epoch FROM window_start)::bigint AS s, n, \
               row_number() OVER (PARTITION BY date_bin(INTERVAL '10 seconds', event_time()) ORDER BY n DESC) AS place \
               FROM source QUALIFY place <= 2 EMIT CHANGES";
    let mut stream = Stream::new("1h");
    assert_eq!(stream.run(sql, &[("a", 103), ("a", 105), ("a", 111)]).await, "100,105,1 100,103,2 110,111,1");
    assert_eq!(stream.run(sql, &[("a", 101)]).await, "");
    assert_eq!(stream.run(sql, &[("a", 104)]).await, "100,105,1 100,104,2");
}
