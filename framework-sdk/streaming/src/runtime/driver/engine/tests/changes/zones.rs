//! Tests of updates that would move a job's zone, and of the warnings about time that a status repeats.

use std::fs;

use super::Fixture;
use crate::runtime::driver::Point;

const DAYS: &str = "sql = 'SELECT placed::date AS day FROM source'\nbatch.max_records = 1";

fn declare(zones: &[&str]) -> String {
    let declare = |(name, zone)| format!("{{ name = '{name}', type = 'time', zone = '{zone}' }}");
    let columns: Vec<String> = ["placed", "shipped"].into_iter().zip(zones).map(declare).collect();
    format!("source.columns = [{}]", columns.join(", "))
}

#[tokio::test]
async fn a_new_column_does_not_move_the_days_of_a_running_job() {
    for (zone, day) in [("Europe/Berlin", "2024-03-01"), ("UTC", "2024-02-29")] {
        let fixture = Fixture::new();
        let record = "2024-02-29T23:30:00Z,2024-03-02 10:00\n";
        fs::write(fixture.dir.path().join("in/a.csv"), format!("placed,shipped\n{record}{record}")).unwrap();
        fixture.run_until(&[DAYS, &declare(&[zone])], Point::Published, 1).await;

        let both = declare(&[zone, "Asia/Tokyo"]);
        let error = fixture.finish(&[DAYS, &both]).await.unwrap_err().to_string();
        assert!(error.contains(&format!("had `zone`: {zone}; ")), "{error}");

        fixture.finish(&[DAYS, &both, &format!("zone = '{zone}'")]).await.unwrap();
        assert_eq!(fixture.output("out"), format!("day {day} day {day}"));
    }
}

#[tokio::test]
async fn a_job_whose_signature_has_no_zone_resumes_and_gets_one() {
    let fixture = Fixture::new();
    let record = "2024-02-29T23:30:00Z,2024-03-02 10:00\n";
    fs::write(fixture.dir.path().join("in/a.csv"), format!("placed,shipped\n{record}{record}")).unwrap();
    let both = declare(&["Europe/Berlin", "Asia/Tokyo"]);
    fixture.run_until(&[DAYS, &both], Point::Published, 1).await;

    let mut stored = fixture.stored().await;
    stored["signature"].as_object_mut().unwrap().remove("zone").unwrap();
    fixture.register.replace(&stored);
    fixture.finish(&[DAYS, &both]).await.unwrap();

    let stored = fixture.stored().await;
    assert_eq!(stored["signature"]["zone"], "UTC");
    assert!(stored["notes"].to_string().contains("choose with `zone`"), "{stored}");
}

#[tokio::test]
async fn the_status_of_a_rolling_filter_names_the_window_that_forgets() {
    let fixture = Fixture::new();
    let sql = "sql = 'SELECT count(*) FROM source WHERE to_timestamp(n) < now()'";
    fixture.run_until(&[sql, "source.finite = false"], Point::Published, 1).await;
    assert!(fixture.stored().await["notes"].to_string().contains("`hop(time, every, size)`"));
}
