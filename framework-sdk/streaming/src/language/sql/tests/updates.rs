//! Tests of `EMIT CHANGES` and of the live top N: their translation, their limits, and what `plan` says.

use super::{DESCRIPTION, assert_plans, job, plan, with_sql};
use crate::language::job::{Job, Signature, edit};

const DAY: &str = "date_bin(INTERVAL '1 day', time_hour)";
const PLACE: &str = "row_number() OVER (PARTITION BY late ORDER BY count(*) DESC)";

fn with_sink(sink: &str, sql: &str) -> Result<Job, String> {
    let description = DESCRIPTION.replace("'files'\npath = 'out'", sink);
    job(&with_sql(&description, sql)).map_err(|error| error.to_string())
}

#[test]
fn emit_changes_makes_windows_emit_updates_and_changes_nothing_else() {
    let daily = format!("SELECT count(*) AS n FROM source GROUP BY {DAY}");
    let expected = "operators = []
        window = { size = '1d', emit = 'updates' }
        aggregate = { keys = [], values = [{ function = 'count', as = 'n' }] }";
    for ending in ["EMIT CHANGES", "emit /* all */ changes ; -- live"] {
        assert_plans(&[(format!("{daily} {ending}").as_str(), expected)]);
    }

    for sql in ["SELECT * FROM source", "SELECT late, count(*) FROM source GROUP BY 1"] {
        assert_eq!(plan(&format!("{sql} EMIT CHANGES")).unwrap(), plan(sql).unwrap());
    }
    plan("WITH emit AS (SELECT * FROM source) SELECT changes.fare FROM emit changes").unwrap();
    plan(&format!("SELECT * FROM ({daily} EMIT CHANGES)")).unwrap_err();

    let best = format!(
        "SELECT carrier FROM source GROUP BY 1, {DAY} \
         QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY count(*) DESC) = 1"
    );
    assert!(plan(&best).unwrap()["aggregate"].get("top").is_some());
    assert!(plan(&format!("{best} EMIT CHANGES")).unwrap()["aggregate"].get("rank").is_some());
}

#[test]
fn what_would_leave_an_outdated_row_is_refused() {
    let ranked = |rest: &str| format!("SELECT late, carrier, {PLACE} AS n FROM source GROUP BY 1, 2{rest}");
    let windowed = |window: &str| format!("SELECT count(*) FROM source GROUP BY {window} EMIT CHANGES");
    for (sql, expected) in [
        (windowed("session(time_hour, INTERVAL '1 hour')"), "sessions cannot emit updates"),
        (windowed("hop(time_hour, INTERVAL '1 minute', INTERVAL '1 day')"), "at most 1000 are allowed"),
        (ranked(" QUALIFY n <= 3"), ""),
        (ranked(" QUALIFY n = 2 AND late"), ""),
        (ranked(" HAVING count(*) >= 10 AND carrier <> 'UA' QUALIFY n <= 3"), ""),
        (ranked(" HAVING count(*) < 10 QUALIFY n <= 3"), "could turn false"),
        (ranked(" QUALIFY n <= 3 AND carrier <> 'UA'"), "outdated row of a rank"),
        (ranked(", expire_after(INTERVAL '1 day') QUALIFY n = 1"), "an expired key would keep its rank"),
        (ranked(" QUALIFY n = 1").replace("BY late", "BY count(*)"), "partition only by keys"),
        (ranked(" QUALIFY n = 1").replace("count(*) DESC", "now() - max(time_hour)"), "now()"),
        (
            format!("SELECT late FROM source GROUP BY 1, carrier QUALIFY {PLACE} <= 3"),
            "select the row's number",
        ),
    ] {
        let error = plan(&sql).err().unwrap_or_default();
        assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{sql}: {error}");
    }

    let updating = job(&with_sql(DESCRIPTION, &windowed(DAY))).unwrap();
    let table = |text: &str| toml::Value::Table(text.parse().unwrap());
    for (changes, expected) in [
        (vec![("aggregate.top", table("by = 'count'"))], "use `aggregate.rank`"),
        (vec![("source.finite", true.into()), ("order", table("limit = 1"))], "a job that sorts"),
        (vec![("window.emit", "always".into())], "window.emit"),
    ] {
        let error = Job::from_toml_str(&edit(updating.as_toml(), &changes).unwrap()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_sink_key_must_identify_the_row_that_an_update_replaces() {
    let daily = format!(
        "SELECT window_start::date AS day, late, count(*) FROM source GROUP BY 2, {DAY} EMIT CHANGES"
    );
    let labeled = format!(
        "SELECT window_start, lower(carrier) AS name, window_start::text || max(carrier) AS label \
         FROM source GROUP BY carrier, {DAY} EMIT CHANGES"
    );
    let running = format!("SELECT late, carrier, {PLACE} AS n FROM source GROUP BY 1, 2 QUALIFY n <= 3");
    let windowed = format!(
        "SELECT window_start::date AS day, carrier, \
         row_number() OVER (PARTITION BY window_start ORDER BY count(*)) AS n \
         FROM source GROUP BY 2, {DAY} QUALIFY n <= 3 EMIT CHANGES"
    );
    for (sql, key, expected) in [
        (&daily, "'day', 'late'", None),
        (&daily, "'late'", Some("lacks `window_start`")),
        (&daily, "'day', 'late', 'count'", Some("has `count`")),
        (&labeled, "'window_start', 'name'", None),
        (&labeled, "'name', 'label'", Some("has `label`")),
        (&running, "'late', 'n'", None),
        (&running, "'late', 'carrier'", Some("lacks `n`")),
        (&running, "'late', 'n', 'carrier'", Some("has `carrier`")),
        (&windowed, "'day', 'n'", None),
        (&windowed, "'day', 'carrier'", Some("lacks `n`")),
        (&windowed, "'n'", Some("lacks `window_start`")),
    ] {
        let error = with_sink(&format!("'register'\nkey = [{key}]"), sql).err();
        let start = error.map(|error| error.split(", so").next().unwrap().to_owned());
        assert_eq!(start, expected.map(|text| format!("sink.key: {text}")), "{sql}: {key}");
    }

    let list_keys = |sql: &str| job(&with_sql(DESCRIPTION, sql)).unwrap().list_updated_keys().unwrap();
    assert_eq!([list_keys(&daily), list_keys(&running), list_keys(&windowed)], [[0, 1], [0, 2], [0, 2]]);
}

#[test]
fn a_having_that_can_turn_false_is_warned_of() {
    for (having, is_stale) in [("count(*) < 5", true), ("count(*) > 5 AND late IS NULL", false)] {
        let sql = format!("SELECT late, count(*) FROM source GROUP BY 1, {DAY} HAVING {having} EMIT CHANGES");
        let warnings =
            with_sink("'register'\nkey = ['window_start', 'late']", &sql).unwrap().group_warnings();
        assert_eq!(warnings.concat().contains("delete_when"), is_stale, "{having}");
    }
}

#[test]
fn the_plan_names_a_sink_that_gets_each_revision_as_a_new_row() {
    let closed = format!("SELECT count(*) FROM source GROUP BY {DAY}");
    let updating = format!("{closed} EMIT CHANGES");
    let running = "SELECT count(*) FROM source".to_owned();
    let table = "'postgres'\nurl = 'postgres://u@h/d'\ntable = 't'";
    let topic = "'kafka'\nbrokers = '127.0.0.1:9092'\ntopic = 't'\nkey = ['window_start']";
    for (sink, sql, expected) in [
        ("'stdout'", &closed, None),
        ("'stdout'", &updating, Some("each is a new row in this sink")),
        ("'stdout'", &running, Some("each is a new row in this sink")),
        (table, &updating, Some("each is a new row in this sink")),
        (format!("{table}\nkey = ['window_start']").as_str(), &updating, None),
        (topic, &updating, Some("each is a new message")),
    ] {
        let steps = with_sink(sink, sql).unwrap().steps();
        let step = steps.iter().find(|step| step.part == "revisions");
        assert_eq!(step.and_then(|step| step.text.split(',').next()), expected, "{sink}: {sql}");
    }
}

#[test]
fn only_a_switch_that_changes_the_layout_of_the_state_is_refused() {
    for (hours, expected) in [(1, ""), (3, ""), (4, "window.emit")] {
        let sql = format!(
            "SELECT count(*) FROM source GROUP BY hop(time_hour, INTERVAL '1 hour', INTERVAL '{hours} hours')"
        );
        let [closed, updating] = [sql.clone(), sql + " EMIT CHANGES"]
            .map(|sql| Signature::of(&job(&with_sql(DESCRIPTION, &sql)).unwrap()));

        assert_ne!(closed.hash, updating.hash);
        for conflicts in [closed.find_conflicts(&updating, true), updating.find_conflicts(&closed, true)] {
            assert_eq!(conflicts.into_iter().map(|conflict| conflict.key).collect::<String>(), expected);
        }
    }
}
