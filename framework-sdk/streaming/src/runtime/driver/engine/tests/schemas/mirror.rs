//! Tests of what stops a mirror or raises a problem, and of the remedies.

use super::*;
use crate::language::job::edit;
use crate::storage::register::RegisterStore as _;

type Edits<'a> = &'a [(&'a str, toml::Value)];

/// A job that mirrors the columns `id` and `v` from a topic with two partitions.
struct Mirror {
    fixture: Fixture,
    url: String,
    name: &'static str,
}

impl Mirror {
    /// `columns` are those of the table after `id`.
    async fn start(server: &Postgres, name: &'static str, columns: &str) -> Self {
        let mirror = Self { fixture: Fixture::start().await, url: server.url(), name };
        mirror.fixture.broker.create_topic("changes", 2).await;
        mirror.query(&format!("CREATE TABLE {name} (id int PRIMARY KEY, {columns})")).await;
        mirror
    }

    async fn query(&self, text: &str) -> String {
        Vec::from_iter(Postgres::query(&self.url, text).await.iter().map(|row| row.join(","))).join(" ")
    }

    async fn read_table(&self) -> String {
        self.query(&format!("SELECT * FROM {} ORDER BY id", self.name)).await
    }

    async fn run(&self, edits: Edits<'_>) -> Result<Totals, String> {
        let Self { fixture, url, name } = self;
        let job = fixture.job(&format!(
            "source.envelope = 'debezium'\nsource.columns = {}\nsink.kind = 'postgres'\nsink.url = '{url}'\n\
             sink.table = '{name}'\nsink.key = ['id']\nsink.delete_when = 'gone'",
            declare("type = 'text'").1
        ));
        let text =
            edit(job.as_toml(), &[("name", (*name).into()), ("source.topic", "changes".into())]).unwrap();
        let job = Job::from_toml_str(&edit(&text, edits).unwrap()).unwrap();

        let generation = fixture.register.next_generation();
        let run = Box::pin(run_generation(&job, &fixture.register, generation, NoProbe, Disk::VOLATILE));
        run.await.map(|register| register.totals).map_err(|error| error.to_string())
    }

    /// Runs the job without an end, and kills it once the table has these rows.
    async fn run_until(&self, edits: Edits<'_>, rows: &str) {
        let edits = [edits, &[("source.finite", false.into())]].concat();
        let has_rows = eventually(rows, || async { (self.read_table().await == rows).then_some(()) });
        tokio::select! {
            result = Box::pin(self.run(&edits)) => panic!("{result:?}"),
            result = Box::pin(has_rows) => result.unwrap(),
        }
    }

    /// Removes the log positions, which release 0.3.0 did not store.
    async fn forget_positions(&self) {
        self.query("DELETE FROM tepui_stream_mirror_key").await;

        let stored = self.fixture.register.writer(0).get().await.unwrap().unwrap();
        let mut register: Value = serde_json::from_slice(&stored.value).unwrap();
        register.as_object_mut().unwrap().remove("has_stamped_changes").unwrap();
        self.fixture.register.replace(&register);
    }

    async fn read_problems(&self) -> String {
        let stored = self.fixture.register.writer(0).get().await.unwrap().unwrap();
        serde_json::from_slice::<Value>(&stored.value).unwrap()["problems"].to_string()
    }
}

/// Returns the edit that gives the column `v` these keys.
fn declare(keys: &str) -> (&'static str, toml::Value) {
    let text = format!(
        "all = [{{ name = 'id', type = 'int' }}, {{ name = 'v', {keys} }}, {{ name = 'gone', from = 'deleted' }}]"
    );
    ("source.columns", text.parse::<toml::Table>().unwrap()["all"].clone())
}

fn create_event(operation: &str, lsn: u64, after: &Value) -> Value {
    json!({ "op": operation, "after": after, "source": { "connector": "postgresql", "lsn": lsn } })
}

fn send(partition: i32, id: i32, event: &Value) -> Record {
    Record::new("changes", event.to_string()).key(json!({ "id": id }).to_string()).partition(partition)
}

fn update(partition: i32, lsn: u64, id: i32, value: impl Into<Value>) -> Record {
    send(partition, id, &create_event("u", lsn, &json!({ "id": id, "v": value.into() })))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_continues_another_inherits_its_positions_and_waiting_changes() {
    let Some(server) = Postgres::start().await else { return };
    let mut mirror = Mirror::start(&server, "t", "v text UNIQUE").await;
    let deletion = send(0, 4, &create_event("d", 40, &Value::Null));
    mirror
        .fixture
        .produce([update(0, 10, 1, "a"), update(0, 30, 2, "a"), deletion, update(0, 50, 3, "new")])
        .await;
    mirror.run_until(&[], "1,a 3,new").await;

    mirror.fixture.register = MemoryRegister::default();
    let state = mirror.fixture.dir.path().join("second").display().to_string();
    let edits =
        [("name", "second".into()), ("checkpoint.path", state.into()), ("source.from", "latest".into())];
    let produce = async {
        let has_started = || async {
            (mirror.query("SELECT count(*) FROM tepui_stream_mirror").await == "2").then_some(())
        };
        eventually("the first batch", has_started).await.unwrap();
        mirror
            .fixture
            .produce([update(1, 5, 3, "old"), update(1, 6, 4, "deleted"), update(1, 20, 1, "b")])
            .await;
    };
    tokio::join!(mirror.run_until(&edits, "1,b 2,a 3,new"), Box::pin(produce));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgraded_mirror_reports_only_a_change_that_a_newer_one_has_overtaken() {
    let Some(server) = Postgres::start().await else { return };
    for (name, is_upgraded, unread, rows) in [
        ("overtaken", true, update(0, 20, 2, "x").timestamp(20), "1,a 2,x 3,c 9,z"),
        ("positioned", false, update(0, 20, 2, "x").timestamp(20), "1,a 2,b 3,c 9,z"),
        ("lagging", true, update(0, 20, 1, "x").timestamp(20), "1,x 2,b 3,c 9,z"),
        ("moved", true, update(0, 40, 2, "x").timestamp(40), "1,a 2,x 3,c 9,z"),
    ] {
        let mirror = Mirror::start(&server, name, "v text").await;
        let applied = [
            update(0, 10, 1, "a").timestamp(10),
            update(1, 30, 2, "b").timestamp(30),
            update(1, 50, 3, "c").timestamp(50),
        ];
        mirror.fixture.produce(applied).await;
        mirror.run_until(&[], "1,a 2,b 3,c").await;
        if is_upgraded {
            mirror.forget_positions().await;
        }

        let lagging = [update(0, 15, 1, "a").timestamp(15), unread, update(0, 60, 9, "z").timestamp(60)];
        mirror.fixture.produce(lagging).await;
        mirror.run_until(&[], rows).await;

        let problems = mirror.read_problems().await;
        assert_eq!(problems.contains("mirror_overtaken_change"), name == "overtaken", "{name}: {problems}");
        if name == "overtaken" {
            assert_has(&problems, "changes-0, message at offset 2");

            let snapshot = send(1, 2, &create_event("r", 70, &json!({ "id": 2, "v": "b" })));
            mirror.fixture.produce([snapshot.timestamp(70)]).await;
            mirror.run_until(&[], "1,a 2,b 3,c 9,z").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_applied_stops_a_mirror_until_its_remedy_is_set() {
    let Some(server) = Postgres::start().await else { return };
    let unplaced =
        |partition, value: &str| send(partition, 1, &json!({ "op": "u", "after": { "id": 1, "v": value } }));
    let renamed =
        || vec![update(0, 1, 1, "a"), send(1, 2, &create_event("c", 2, &json!({ "id": 2, "w": "b" })))];
    let truncated =
        || vec![update(0, 1, 1, "a"), send(1, 0, &create_event("t", 2, &Value::Null)), update(0, 3, 2, "b")];
    let routed = [(1, "east", "v"), (2, "west", "v"), (3, "west", "w")].map(|(id, table, field)| {
        let after = json!({ "id": id, field: id.to_string() });
        send(0, id, &json!({ "op": "c", "after": after, "source": { "table": table } }))
    });
    let set = |key, value: &str| (key, toml::Value::from(value));
    let required = "type = 'text'";

    for (name, column, records, error, remedy, rows) in [
        (
            "unplaced",
            required,
            vec![unplaced(1, "a").timestamp(1), unplaced(0, "b").timestamp(2)],
            "their order is unknown",
            set("source.on_unknown_order", "timestamp"),
            "1,b 9,z",
        ),
        ("renamed", required, renamed(), "has no field `v`", declare("aliases = ['w']"), "1,a 2,b 9,z"),
        ("defaulted", "default = 'x'", renamed(), "lacks `v`", declare("aliases = ['w']"), "1,a 2,b 9,z"),
        (
            "routed",
            "optional = true",
            Vec::from(routed),
            "offset 2: the change lacks `v`",
            declare("aliases = ['w']"),
            "1,1 2,2 3,3 9,z",
        ),
        (
            "dropped",
            "optional = true",
            renamed(),
            "lacks `v`, which earlier changes have",
            set("source.on_dropped_column", "null"),
            "1,a 2,- 9,z",
        ),
        (
            "truncated",
            required,
            truncated(),
            "source.on_truncate: the source table",
            set("source.on_truncate", "delete_all"),
            "2,b",
        ),
        ("kept", required, truncated(), "\"skip\"", set("source.on_truncate", "skip"), "1,a 2,b 9,z"),
        (
            "refused",
            required,
            vec![update(0, 1, 1, "z"), update(1, 2, 2, "b")],
            "duplicate key",
            set("source.on_bad_record", "dead_letter"),
            "2,b 9,z",
        ),
    ] {
        let mirror = Mirror::start(&server, name, "v text UNIQUE").await;
        mirror.query(&format!("INSERT INTO {name} VALUES (9, 'z')")).await;
        mirror.fixture.produce(records).await;
        assert_has(&mirror.run(&[declare(column)]).await.unwrap_err(), error);

        let totals = mirror.run(&[declare(column), remedy]).await.unwrap();
        assert_eq!(mirror.read_table().await, rows, "{name}");
        assert_eq!(totals.bad_records, u64::from(name == "refused"));
        let has_skipped = mirror.read_problems().await.contains("mirror_skipped_change");
        assert_eq!(has_skipped, ["kept", "refused"].contains(&name), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_has_the_key_of_its_messages_or_follows_their_old_rows() {
    let Some(server) = Postgres::start().await else { return };
    for (name, key, expected) in [
        ("longer", r#"{"id":1,"v":"a"}"#, "the field `v`, which `sink.key` lacks"),
        ("other", r#"{"v":"a"}"#, "`sink.key` needs `id`"),
    ] {
        let mirror = Mirror::start(&server, name, "v text").await;
        mirror.fixture.produce([update(0, 1, 1, "a").key(key)]).await;
        assert_has(&mirror.run(&[("source.on_bad_record", "skip".into())]).await.unwrap_err(), expected);
    }

    let mirror = Mirror::start(&server, "keyless", "v text").await;
    let inserted = create_event("c", 1, &json!({ "id": 1, "v": "a" }));
    let mut moved = create_event("u", 2, &json!({ "id": 2, "v": "a" }));
    moved["before"] = inserted["after"].clone();
    let records = [(1, inserted), (0, moved)];
    mirror
        .fixture
        .produce(records.map(|(to, event)| Record::new("changes", event.to_string()).partition(to)))
        .await;
    mirror.run(&[]).await.unwrap();
    assert_eq!(mirror.read_table().await, "2,a");
    assert_has(&mirror.read_problems().await, "mirror_without_key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_may_make_a_mirror_differ_is_a_problem() {
    let Some(server) = Postgres::start().await else { return };
    let array = json!({ "field": "v", "type": "array", "items": { "type": "float" } });
    let schema =
        json!({ "type": "struct", "fields": [{ "field": "after", "type": "struct", "fields": [array] }] });
    let wrapped =
        json!({ "schema": schema, "payload": create_event("u", 1, &json!({ "id": 1, "v": null })) });
    let mut full = wrapped.clone();
    full["payload"]["before"] = json!({ "id": 1, "v": [0.5] });

    for (name, records, is_reported) in [
        ("wrapped", vec![send(0, 1, &wrapped)], true),
        ("complete", vec![send(0, 1, &full)], false),
        ("large", vec![update(0, 1, 1, vec![0.125; 768]), update(0, 2, 1, Value::Null)], true),
        ("small", vec![update(0, 1, 1, vec![0.125]), update(0, 2, 1, Value::Null)], false),
    ] {
        let mirror = Mirror::start(&server, name, "v jsonb").await;
        mirror.fixture.produce(records).await;
        mirror.run(&[declare("type = 'json'")]).await.unwrap();
        assert_eq!(mirror.read_problems().await.contains("may erase `v`"), is_reported, "{name}");
    }

    let mirror = Mirror::start(&server, "unseen", "v text").await;
    mirror.fixture.produce([send(0, 1, &create_event("u", 1, &json!({ "id": 1, "w": "a" })))]).await;
    mirror.run(&[declare("optional = true")]).await.unwrap();
    assert_has(&mirror.read_problems().await, "mirror_missing_column");

    let mirror = Mirror::start(&server, "changed", "v text").await;
    mirror.fixture.produce([update(0, 1, 1, "a")]).await;
    mirror.run_until(&[], "1,a").await;
    mirror.fixture.produce([update(0, 2, 2, "b")]).await;
    mirror.run_until(&[("sql", "SELECT id, upper(v) AS v, gone FROM source".into())], "1,a 2,B").await;
    assert_has(&mirror.read_problems().await, "mirror_changed");

    let mirror = Mirror::start(&server, "restricted", "v text").await;
    mirror.query("CREATE ROLE writer LOGIN; GRANT ALL ON restricted, tepui_stream_commit TO writer").await;
    mirror.fixture.produce([update(0, 2, 1, "new"), update(1, 1, 1, "old")]).await;
    mirror.run(&[("sink.url", mirror.url.replace("user=tepui", "user=writer").into())]).await.unwrap();
    assert_eq!(mirror.read_table().await, "1,new");
    assert_has(&mirror.read_problems().await, "mirror_unordered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_copies_identities_infinities_and_json_nulls() {
    let Some(server) = Postgres::start().await else { return };
    for (name, sql_type, column, values, rows) in [
        ("identities", "v int GENERATED ALWAYS AS IDENTITY", "type = 'int'", json!([7, 7, 8]), "1,8"),
        ("documents", "v jsonb", "type = 'json'", json!(["null"]), "1,null"),
        ("zoned", "v timestamptz", "type = 'time_us'", json!(["-infinity"]), "1,-infinity"),
        (
            "millis",
            "v timestamp",
            "type = 'time', semantic_type = 'Timestamp'",
            json!([9_223_372_036_825_200_i64]),
            "1,infinity",
        ),
    ] {
        let mirror = Mirror::start(&server, name, sql_type).await;
        let values = values.as_array().unwrap().iter().zip(1..);
        mirror.fixture.produce(values.map(|(value, lsn)| update(0, lsn, 1, value.clone()))).await;
        let sql = ("sql", "SELECT v, id, gone FROM source".into());
        mirror.run(&[declare(column), sql, ("batch.max_records", 1.into())]).await.unwrap();
        assert_eq!(mirror.read_table().await, rows);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_warns_of_defaults_in_place_of_null_and_of_tombstones_in_a_log() {
    let fixture = Fixture::start().await;
    let field = json!({ "field": "v", "type": "string", "optional": true, "default": "none" });
    let schema =
        json!({ "type": "struct", "fields": [{ "field": "after", "type": "struct", "fields": [field] }] });
    let settings = format!("source.envelope = 'debezium'\nsource.columns = {}", declare("type = 'text'").1);

    for (value, is_warned) in [(json!("none"), true), (Value::Null, false)] {
        let payload = create_event("c", 1, &json!({ "id": 1, "v": value }));
        fixture
            .produce([Record::new("in", json!({ "schema": schema, "payload": payload }).to_string())])
            .await;
        assert_eq!(fixture.check(&settings).contains("replace.null.with.default"), is_warned);
    }

    fixture.produce([Record::tombstone("in", r#"{"id":1}"#)]).await;
    assert_has(&fixture.check(&settings), "set `source.skip_tombstones`");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_security_that_would_hide_a_deletion_stops_a_mirror_until_its_remedy_is_applied() {
    let Some(server) = Postgres::start().await else { return };
    Postgres::query(&server.url(), "CREATE ROLE writer LOGIN; GRANT CREATE ON SCHEMA public TO writer").await;
    let deletes = "CREATE POLICY deletes ON @ FOR DELETE";

    for (name, policy, remedy) in [
        ("missing", "SELECT 1".to_owned(), format!("{deletes} TO writer USING (id > 0)")),
        (
            "foreigners",
            format!("{deletes} TO tepui USING (true)"),
            "ALTER POLICY deletes ON @ TO PUBLIC".to_owned(),
        ),
        ("narrow", format!("{deletes} USING (id > 5)"), "ALTER ROLE writer BYPASSRLS".to_owned()),
    ] {
        let mirror = Mirror::start(&server, name, "v text").await;
        let setup = format!(
            "INSERT INTO @ VALUES (2, 'b'); GRANT ALL ON @ TO writer; ALTER TABLE @ ENABLE ROW LEVEL SECURITY; \
             CREATE POLICY reads ON @ FOR SELECT USING (id > 0); CREATE POLICY updates ON @ FOR UPDATE USING (true); \
             CREATE POLICY inserts ON @ FOR INSERT WITH CHECK (true); {policy}"
        );
        mirror.query(&setup.replace('@', name)).await;
        mirror.fixture.produce([update(0, 1, 1, "a"), send(0, 2, &create_event("d", 2, &Value::Null))]).await;

        let as_writer = [("sink.url", mirror.url.replace("user=tepui", "user=writer").into())];
        assert_has(&mirror.run(&as_writer).await.unwrap_err(), "row-level security would hide deletions");
        mirror.query(&remedy.replace('@', name)).await;
        mirror.run(&as_writer).await.unwrap();
        assert_eq!(mirror.read_table().await, "1,a", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_security_behind_a_view_is_that_of_the_role_that_the_view_acts_as() {
    let Some(server) = Postgres::start().await else { return };
    let roles = "CREATE ROLE writer LOGIN; CREATE ROLE viewer; GRANT CREATE ON SCHEMA public TO writer; \
                 CREATE TABLE only_read (id int); ALTER TABLE only_read ENABLE ROW LEVEL SECURITY; \
                 GRANT SELECT ON only_read TO PUBLIC";
    Postgres::query(&server.url(), roles).await;

    for (name, change, role) in
        [("owned", "OWNER TO viewer", "viewer"), ("invoked", "SET (security_invoker = on)", "writer")]
    {
        let mirror = Mirror::start(&server, name, "v text").await;
        let setup = format!(
            "INSERT INTO @ VALUES (2, 'b'); ALTER TABLE @ ENABLE ROW LEVEL SECURITY; \
             CREATE POLICY reads ON @ FOR SELECT USING (true); CREATE POLICY updates ON @ FOR UPDATE USING (true); \
             CREATE POLICY inserts ON @ FOR INSERT WITH CHECK (true); \
             CREATE VIEW @_inner AS SELECT * FROM @ WHERE id NOT IN (TABLE only_read); ALTER VIEW @_inner {change}; \
             CREATE VIEW @_outer AS TABLE @_inner; GRANT ALL ON @, @_inner, @_outer TO writer, viewer"
        );
        mirror.query(&setup.replace('@', name)).await;
        mirror.fixture.produce([update(0, 1, 1, "a"), send(0, 2, &create_event("d", 2, &Value::Null))]).await;

        let edits = [
            ("sink.url", mirror.url.replace("user=tepui", "user=writer").into()),
            ("sink.table", format!("{name}_outer").into()),
        ];
        assert_has(&mirror.run(&edits).await.unwrap_err(), &format!("from {name}; give the role {role} "));
        mirror.query(&format!("CREATE POLICY deletes ON {name} FOR DELETE TO {role} USING (true)")).await;
        mirror.run(&edits).await.unwrap();
        assert_eq!(mirror.read_table().await, "1,a", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_array_keeps_its_unchanged_value() {
    let Some(server) = Postgres::start().await else { return };
    let same = || vec!["__debezium_unavailable_value"];
    let edits = [declare("type = 'json'")];

    // A truncate takes the batch through a temporary table.
    for (name, columns, truncates) in [("ints", "v int[]", false), ("texts", "v varchar(1)[]", true)] {
        let mirror = Mirror::start(&server, name, columns).await;
        mirror.fixture.produce([update(0, 2, 1, vec![1, 2])]).await;
        mirror.run_until(&edits, "1,{1,2}").await;

        let truncate = truncates.then(|| send(1, 0, &create_event("t", 1, &Value::Null)));
        let changes = [update(0, 3, 1, same()), update(0, 4, 2, vec![3]), update(0, 5, 2, same())];
        mirror.fixture.produce(truncate.into_iter().chain(changes)).await;
        mirror.run(&edits).await.unwrap();
        assert_eq!(mirror.read_table().await, "1,{1,2} 2,{3}", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_job_follows_the_zone_that_another_records_for_the_emptied_table() {
    let Some(server) = Postgres::start().await else { return };
    let mirror = Mirror::start(&server, "t", "v timestamp").await;
    let create_job = |name: &str, zone: &str, is_finite: bool| {
        let job = mirror.fixture.job(&format!(
            "zone = '{zone}'\nsource.columns = [{{ name = 'id', type = 'int' }}, {{ name = 'v', type = 'time' }}]\n\
             sink.kind = 'postgres'\nsink.url = '{}'\nsink.table = 't'\nsink.key = ['id']",
            mirror.url
        ));
        let state = mirror.fixture.dir.path().join(name).display().to_string();
        let edits =
            [("name", name.into()), ("source.finite", is_finite.into()), ("checkpoint.path", state.into())];
        Job::from_toml_str(&edit(job.as_toml(), &edits).unwrap()).unwrap()
    };
    let run = async |job: Job| {
        let register = MemoryRegister::default();
        let generation = register.next_generation();
        Box::pin(run_generation(&job, &register, generation, NoProbe, Disk::VOLATILE)).await.unwrap();
    };
    let add_row = async |id: i32| {
        let record = Record::new("in", json!({ "id": id, "v": "2024-03-01T12:00:00Z" }).to_string());
        mirror.fixture.produce([record]).await;
        let select = format!("SELECT v::time FROM t WHERE id = {id}");
        let read_row = || async { Some(mirror.query(&select).await).filter(|row| !row.is_empty()) };
        eventually("the row", read_row).await.unwrap()
    };

    let steps = async {
        assert_eq!(add_row(1).await, "13:00:00");
        mirror.query("TRUNCATE t").await;
        Box::pin(run(create_job("tokyo", "Asia/Tokyo", true))).await;
        assert_eq!(add_row(2).await, "21:00:00");
    };
    tokio::select! {
        () = Box::pin(run(create_job("berlin", "Europe/Berlin", false))) => panic!("the job has ended"),
        () = Box::pin(steps) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_follows_its_source_to_a_replica() {
    let Some(server) = Postgres::start().await else { return };
    let change = |partition, operation: &str, id: i32, file: &str, number: u64| {
        let source = json!({
            "connector": "mariadb", "server_id": 1, "ts_ms": 1000, "file": file, "pos": 4,
            "gtid": format!("0-1-{number}")
        });
        send(partition, id, &json!({ "op": operation, "after": { "id": id, "v": file }, "source": source }))
    };

    let mirror = Mirror::start(&server, "t", "v text").await;
    mirror.fixture.produce([1, 2, 3].map(|id| change(0, "c", id, "b.4", 1))).await;
    mirror.run_until(&[], "1,b.4 2,b.4 3,b.4").await;
    mirror
        .fixture
        .produce([change(0, "u", 1, "b.1", 2), change(0, "d", 2, "b.1", 3), change(1, "u", 3, "b.1", 4)])
        .await;
    mirror.run_until(&[], "1,b.1 3,b.1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_fills_arrays_and_truncates_by_a_converted_key() {
    let Some(server) = Postgres::start().await else { return };
    let mirror = Mirror::start(&server, "t", "v text[]").await;
    let edits = [declare("type = 'json'"), ("sql", "SELECT id::float AS id, v, gone FROM source".into())];
    mirror.fixture.produce([update(0, 1, 1, vec!["a", "b"])]).await;
    mirror.run_until(&edits, "1,{a,b}").await;
    mirror
        .fixture
        .produce([send(0, 0, &create_event("t", 2, &Value::Null)), update(0, 3, 2, vec!["c"])])
        .await;
    mirror.run_until(&edits, "2,{c}").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_remedy_for_a_plain_tombstone_deletes_its_row() {
    let Some(server) = Postgres::start().await else { return };
    let mirror = Mirror::start(&server, "t", "v text").await;
    let records = [Record::new("in", r#"{"v":"a"}"#).key("1"), Record::new("in", r#"{"v":"b"}"#).key("2")];
    mirror.fixture.produce(records.into_iter().chain([Record::tombstone("in", "1")])).await;
    let write_settings = |column: &str| {
        format!(
            "source.columns = [{{ name = 'id', type = 'int', from = 'key' }}, {{ name = 'v' }}, {column}]\n\
             sink.kind = 'postgres'\nsink.url = '{}'\nsink.table = 't'\nsink.key = ['id']\n",
            mirror.url
        )
    };

    let report = mirror.fixture.check(&write_settings(""));
    let quote = |start: &str| report.split('`').find(|text| text.starts_with(start)).expect(&report);
    mirror.fixture.run(&(write_settings(quote("{ name")) + quote("sink.delete_when"))).await.unwrap();
    assert_eq!(mirror.read_table().await, "2,b");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tombstone_passes_between_topics_in_avro_with_a_numeric_key() {
    for (column, setting) in [("", ""), ("{ name = 'gone', from = 'deleted' }", "sink.delete_when = 'gone'")]
    {
        let fixture = Fixture::start().await;
        let id = fixture.registry.add("s", "AVRO", NUMBER);
        let key = 7_i64.to_be_bytes().to_vec();
        let records =
            [Record::new("in", frame(id, &[2])).key(key.clone()), Record::tombstone("in", key.clone())];
        fixture.produce(records).await;

        let settings = format!(
            "source.format = 'avro'\nsource.key_format = 'long'\n\
             source.columns = [{{ name = 'k', type = 'int', from = 'key' }}, \
             {{ name = 'n', type = 'int' }}, {column}]\n\
             {}\nsink.key = ['k']\nsink.key_format = 'long'\n{setting}",
            fixture.avro_sink()
        );
        fixture.run(&settings).await.unwrap();

        let Broker::Fake(broker) = &fixture.broker else { unreachable!() };
        let written = broker.committed_records("out").unwrap();
        assert!(written.iter().all(|record| record.key.as_deref() == Some(&key[..])));
        let values = written.iter().map(|record| record.value.as_ref().map(|value| &value[5..]));
        assert_eq!(Vec::from_iter(values), [Some(&[2, 14, 2, 2][..]), None]);
    }
}
