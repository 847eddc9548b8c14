//! Job files: their errors, their stored form, and the tasks that they describe.

use serde_json::json;
use tepui_jobs_core::task_info::{self, TaskLaunch};
use tepui_proto::task_setup::{self, TaskSetup};

use super::*;

const SERVICE: &str = r#"
name = "db"
kind = "service"
image = "team/db:1"
image_secret = "registry"
args = ["serve", "--fast"]
network = "bridge"
ports = ["sql", "admin-ui"]
container_ports = { admin-ui = 80 }
health = { http = "/up", port = "admin-ui", interval = "500ms" }
resources = { mem = "2GiB", tpus = 1 }
env = { MODE = "a" }
constraints = ["rack =~ r[12]"]
fetch = ["/srv/data.tgz"]
volumes = [{ host_path = "/etc/db", path = "/conf", read_only = true }]
persistent_volumes = [{ path = "data", size = 10, mount = "/var/db" }]
"#;

#[test]
fn a_mistake_is_reported_with_key_line_and_suggestion() {
    for (lines, expected) in [
        ("cuont = 2", "line 4: cuont: unknown key; did you mean `count`?"),
        ("cwd = '/a'", "line 4: cwd: unknown key; did you mean `working_dir`?"),
        (
            "working_dir = '~/a'",
            "line 4: working_dir: `~` and variables are not expanded; write an absolute path, or one relative to the sandbox",
        ),
        ("expire_after = '0s'", "line 4: expire_after: must be between 1000ms and 366d"),
        (
            "expire_after = '1m'\nschedule = '@daily'",
            "line 4: expire_after: a job with a `schedule` never ends; remove one of the two",
        ),
        ("replicas = 2", "line 4: replicas: unknown key; did you mean `count`?"),
        ("[resources]\n\nmemory = 2", "line 6: resources.memory: unknown key; did you mean `mem`?"),
        ("timeout = 30", "line 4: timeout: a duration needs a unit; did you mean \"30s\"?"),
        ("count = 4294967297", "line 4: count: must be between 1 and 100000"),
        ("constraints = [\n'a == b',\n'a > b']", "line 6: constraints[1]: `>` needs a number"),
        ("[[fetch]]\nuri = '/a'\n[[fetch]]", "line 6: fetch[1].uri: missing"),
        ("schedule = '0 0 31 4 *'", "line 4: schedule.cron: no date matches; check the day and the month"),
        ("ports = ['a']\nenv.PORT_A = '1'", "line 5: env.PORT_A: Tepui sets this variable; use another name"),
        (
            "per_agent = true\nafter = 'a'",
            "line 4: per_agent: needs kind = \"service\"\nline 5: after: a job cannot wait for itself; remove its name",
        ),
        ("name = 'b'", "line 4: name: duplicate key"),
    ] {
        let text = format!("name = 'a'\nkind = 'batch'\ncommand = 'true'\n{lines}");
        for text in [text.replace('\n', " \r\n"), text] {
            assert_eq!(JobFile::parse(&text).unwrap_err().to_string(), expected);
        }
    }
}

#[test]
fn the_examples_are_valid_and_survive_storage() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/jobs")).unwrap();
    let paths = files.map(|file| file.unwrap().path()).filter(|path| path.extension().unwrap() == "toml");
    for text in paths.map(|path| std::fs::read_to_string(path).unwrap()).chain([SERVICE.to_owned()]) {
        let spec = JobFile::parse(&text).unwrap().spec;
        assert_eq!(JobSpec::decode(&spec.encode()).unwrap(), spec);
    }
}

#[test]
fn retries_make_a_job_preemptible_unless_the_key_says_otherwise() {
    for (lines, expected) in [
        ("", false),
        ("retries = 1", true),
        ("preemptible = true", true),
        ("retries = 1\npreemptible = false", false),
    ] {
        let file = JobFile::parse(&format!("name = 'a'\nkind = 'batch'\ncommand = 'true'\n{lines}")).unwrap();
        assert_eq!(file.spec.is_preemptible(), expected, "{lines}");
    }
}

#[test]
fn a_relative_working_directory_is_in_the_sandbox_and_no_older_release_ignores_it() {
    for (image, expected) in [("", "src"), ("image = 'app'", "/mnt/mesos/sandbox/src")] {
        let text = format!("name = 'a'\nkind = 'batch'\nargs = ['make']\nworking_dir = 'src'\n{image}");
        let spec = JobFile::parse(&text).unwrap().spec;
        assert_eq!(spec.find_needs().new_keys, ["`working_dir`"]);

        let task = task_info::build(&spec, TaskLaunch::default());
        assert_eq!(TaskSetup::of_task(&task).unwrap().working_dir.unwrap(), expected);
        assert_eq!(task.command.unwrap().uris[0].value(), task_setup::GUARD_URI);
    }
}

#[test]
fn a_multi_line_command_has_no_carriage_returns() {
    let file = JobFile::parse("name = 'a'\r\nkind = 'batch'\r\ncommand = \"\"\"a\r\nb\"\"\"").unwrap();
    assert_eq!(file.spec.task.command.unwrap(), "a\nb");
}

#[test]
fn changes_are_named_as_in_the_file() {
    let changed = format!("count = 2{}", SERVICE.replace("500ms", "1s").replace("MODE", "KIND"));
    let [old, new] = [SERVICE, &changed].map(|text| JobFile::parse(text).unwrap().spec);
    assert_eq!(old.changed_keys(&new), ["count", "env.KIND", "env.MODE", "health.interval"]);
}

#[test]
fn a_bridged_task_is_checked_on_its_own_port_and_published_on_the_hosts() {
    let spec = JobFile::parse(SERVICE).unwrap().spec;
    assert_eq!(json!(spec.task.resources), json!({"cpus": 0.1, "mem": 2048.0, "tpus": 1.0}));
    let task = json!(task_info::build(&spec, TaskLaunch { ports: &[31000, 31001], ..Default::default() }));
    let (command, container) = (&task["command"], &task["container"]);
    assert_eq!(
        json!([command["shell"], command["value"], command["arguments"]]),
        json!([false, "serve", ["--fast"]])
    );
    assert_eq!(
        container["docker"]["port_mappings"][1],
        json!({"host_port": 31001, "container_port": 80, "protocol": "tcp"})
    );
    assert_eq!(
        container["volumes"][0],
        json!({"host_path": "/etc/db", "container_path": "/conf", "mode": "RO"})
    );
    assert_eq!(task["health_check"]["http"]["port"], 80);
    assert_eq!(task["discovery"]["ports"]["ports"][1]["number"], 31001);
    let variables = command["environment"]["variables"].as_array().unwrap();
    let find = |name| variables.iter().find(|variable| variable["name"] == name).unwrap();
    assert_eq!(
        ["PORT_SQL", "PORT_ADMIN_UI", "HOST_PORT_ADMIN_UI"].map(|name| &find(name)["value"]),
        ["31000", "80", "31001"]
    );
    assert_eq!(find("TEPUI_REGISTRY_AUTH")["secret"]["reference"]["name"], "registry");
}

const HEAD: &str = "name = 'a'\nkind = 'service'\ncommand = 'true'\n";

#[test]
fn a_mistake_in_a_service_has_its_key_line_and_remedy() {
    for (lines, key, remedy) in [
        ("fixed_ports = [5432]", "line 4: fixed_ports", "{ sql = 5432 }"),
        ("[fixed_ports]\nSQL = 1", "line 5: fixed_ports.SQL", "lowercase"),
        ("[fixed_ports]\na = 1\nb = 1", "line 6: fixed_ports.b", "choose a different"),
        ("ports = ['a',\n'B']", "line 5: ports[1]", "lowercase"),
        ("readiness = {}", "line 4: readiness.port", "add one to `ports`"),
        ("readiness = { command = ' ' }", "line 4: readiness.command", "a shell command"),
        ("readiness = { command = 'a', grace_period = '1s' }", "line 4: readiness.grace_period", "remove"),
        ("[health]\ncommand = 'a'\ninit = 'b'", "line 6: health.init", "above the first [table]"),
        ("[resources]\ncount = 3", "line 5: resources.count", "above the first [table]"),
        ("[env]\nN = 3", "line 5: env.N", "in quotes"),
        ("[env]\na.b = 'c'", "line 5: env.a", "a name with dots"),
        ("max_unavailable = '25%'", "line 4: max_unavailable", "max_unavailable = 1"),
        ("readiness = { port = 7000 }", "line 4: readiness.port", "{ http = 7000 }"),
        ("health = { port = 7000 }", "line 4: health.port", "{ http = 7000 }"),
        ("zzz = 1", "line 4: zzz", "lists the keys"),
        ("init = [['a', 'b']]", "line 4: init", "shell commands"),
        ("init = ['a',\n'']", "line 5: init[1]", "a shell command"),
        ("shm_size = '1GiB'", "line 4: shm_size", "needs `image`"),
        ("fetch = ['hdfs://a/b']", "line 4: fetch[0].uri", "use http"),
        ("fetch = ['a.tgz']", "line 4: fetch[0].uri", "\"./NAME\""),
        ("fetch = ['./no-such.tgz']", "line 4: fetch[0].uri", "relative to the job file"),
        ("fetch = ['http://h/']", "line 4: fetch[0].output_file", "set this key"),
        ("[files]\npath = 'a'", "line 4: files", "[[files]]"),
        ("[[files]]\npath = 'a'", "line 4: files[0]", "either `source`"),
        ("[[files]]\npath = 'a'\nsource = 'no-such'", "line 6: files[0].source", "relative to the job file"),
        ("[[files]]\npath = 'a'\ncontent = ''\nmode = 400", "line 7: files[0].mode", "\"0644\""),
        ("[[files]]\npath = 'a'\ncontent = '${X}'", "line 6: files[0].content", "\"X\" in line 1; set it"),
        ("[[files]]\ncontent = ''\npath = '/a'", "line 6: files[0].path", "needs `image`"),
        ("[[files]]\ncontent = ''\npath = 'a/../b'", "line 6: files[0].path", "without `.` or `..`"),
        ("[[files]]\ncontent = ''\npath = 'stdout'", "line 6: files[0].path", "another path"),
        (
            "files = [{ content = '', path = 'a/b' },\n{ content = '', path = 'a' }]",
            "line 5: files[1].path",
            "collides",
        ),
        ("persistent_volumes = [{ path = 'd', size = 'x' }]", "line 4: persistent_volumes[0].size", "of MiB"),
        (
            "persistent_volumes = [{ path = 'd', size = 1 }]\nfiles = [{ content = '', path = 'd/a' }]",
            "line 5: files[0].path",
            "`init` step",
        ),
        (
            &format!("files = [{{ path = 'a', content = '{}' }}]", "x".repeat(25_000)),
            "line 4: files",
            "`source`",
        ),
    ] {
        let error = JobFile::parse(&format!("{HEAD}{lines}")).unwrap_err().to_string();
        let message = error.strip_prefix(&format!("{key}: ")).unwrap_or_default();
        assert!(message.contains(remedy) && !message.contains('\n'), "{error}");
    }
}

#[test]
fn a_job_without_the_newer_keys_is_stored_and_launched_without_them() {
    let spec = JobFile::parse(SERVICE).unwrap().spec;
    for key in ["max_unavailable", "fixed_ports", "readiness", "uploads", "files", "init", "shm_size"] {
        assert!(!spec.encode().contains(key), "{key}");
    }
    assert!(!spec.encode().contains("working_dir") && !spec.encode().contains("expire_after"));
    assert!(spec.find_needs().is_empty());
    let task = json!(task_info::build(&spec, TaskLaunch::default())).to_string();
    assert!(!task.contains(task_setup::VARIABLE) && !task.contains(task_setup::GUARD_URI));
}

#[test]
fn local_files_are_named_by_content_and_templates_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "{HEAD}fetch = ['./app.tgz']\nfixed_ports.sql = 5432\nsecrets = ['db-password']\ninit = 'setup'\n\
         image = 'app'\nshm_size = '1GiB'\nreadiness = {{}}\n\
         files = [{{ path = '/etc/a', source = 'a.conf', mode = '640' }}]"
    );
    let parse = |template: &[u8]| {
        std::fs::write(dir.path().join("a.conf"), template).unwrap();
        JobFile::parse_in(&text, dir.path()).map_err(|error| error.to_string())
    };
    std::fs::write(dir.path().join("app.tgz"), "archive").unwrap();

    let file = parse(b"${PORT_SQL} ${DB_PASSWORD} ${MESOS_SANDBOX} \xe9").unwrap();
    assert_eq!(file.uploads.len(), 2);
    let needs = file.spec.find_needs();
    assert_eq!(needs.new_keys.join(" "), "`files` `fixed_ports` `init` `readiness` `shm_size`");
    assert_eq!(needs.names, None);
    let stored = parse(b"peer=${TEPUI_DNS_DOMAIN}").unwrap().spec.encode();
    assert!(JobSpec::decode(&stored).unwrap().find_needs().names.is_some());
    assert_eq!(JobSpec::decode(&file.spec.encode()).unwrap(), file.spec);
    assert_eq!(file.spec.changed_keys(&parse(b"other").unwrap().spec), ["files"]);
    assert!(parse(b"\n${port_sql}").unwrap_err().ends_with("in line 2; did you mean `PORT_SQL`?"));
    assert!(parse(b"a\0").unwrap_err().starts_with("line 11: files[0].source: "));

    let task = task_info::build(&file.spec, TaskLaunch { ports: &[5432], ..Default::default() });
    let setup = TaskSetup::of_task(&task).unwrap();
    assert_eq!((setup.init.len(), setup.files[0].mode, setup.check_failures), (1, Some(0o640), Some(3)));
    let task = json!(task);
    let uris = &task["command"]["uris"];
    assert_eq!(uris[0]["value"], task_setup::GUARD_URI);
    assert_eq!(json!([uris[1]["output_file"], uris[1]["extract"]]), json!(["app.tgz", true]));
    assert_eq!(uris[2]["output_file"], task_setup::fetched_name(0));
    assert_eq!(
        json!([task["check"]["tcp"]["port"], task["container"]["linux_info"]["shm_size"]]),
        json!([5432, 1024])
    );
}

#[test]
fn a_message_about_a_key_gets_its_line() {
    let file = JobFile::parse(&format!("{HEAD}after = 'b'\n[env]\nuser = 'c'")).unwrap();
    assert_eq!(file.add_line("after: no such job"), "line 4: after: no such job");
    assert_eq!(file.add_line("cannot run job 'a': kind: no"), "line 2: cannot run job 'a': kind: no");
    assert_eq!(file.add_line("cannot run job 'a': it is full"), "cannot run job 'a': it is full");
    assert!(file.find_warnings()[0].starts_with("line 6: env.user: this sets a variable"));
}

#[test]
fn a_fetched_file_in_a_volume_is_refused_unless_an_earlier_release_ran_it() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("seed"), "seed").unwrap();
    let parse = |uri: &str, name: &str| {
        let text = format!(
            "{HEAD}persistent_volumes = [{{ path = 'd', size = 1 }}]\n\
             fetch = [{{ uri = '{uri}', output_file = '{name}' }}]"
        );
        JobFile::parse_in(&text, dir.path()).map_err(|error| error.to_string())
    };

    let overwrites = "line 5: fetch[0].output_file: \"d/a\" is in the volume \"d\", where it is overwritten";
    assert!(parse("./seed", "d/a").unwrap_err().starts_with(overwrites));
    assert!(parse("http://h/a", "d/a").unwrap().find_warnings()[0].starts_with(overwrites));
    assert!(parse("http://h/a", "d").unwrap_err().contains("collides with the volume \"d\"; choose"));

    let file = parse("./seed", "data").unwrap();
    assert_eq!(file.find_warnings(), [""; 0]);
    for (name, is_refused) in [("d", true), ("d/a", true), ("data", false)] {
        let mut upload = file.spec.task.fetch[0].clone();
        upload.output_file = Some(name.to_owned());
        let error = file.check_upload("--file", &upload).err();
        assert_eq!(error.is_some_and(|error| error.starts_with("--file: ")), is_refused, "{name}");
    }
}

#[test]
fn a_denial_lists_the_keys_that_need_a_permission() {
    let text = format!(
        "{HEAD}user = 'root'\nrole = 'db'\nvolumes = [{{ path = 'v', host_path = '/srv' }}]\n\
         persistent_volumes = [{{ path = 'd', size = 1, mount = '/var/db' }}]"
    );
    let file = JobFile::parse(&text).unwrap();
    let advice = file.explain_denial().unwrap();

    let lines: Vec<&str> = advice.lines().skip(1).map(str::trim_start).collect();
    let starts = [
        "line 4: user: choose",
        "line 5: role: choose",
        "line 6: volumes[0].host_path: ",
        "line 7: persistent_volumes[0].mount: ",
    ];
    assert_eq!(lines.len(), starts.len(), "{advice}");
    for (line, start) in lines.iter().zip(starts) {
        assert!(line.starts_with(start), "{advice}");
    }
    assert_eq!(JobFile::parse(HEAD).unwrap().explain_denial(), None);
}

/// The core has defaults of its own, for stored jobs and those that come from no file.
#[test]
fn the_core_has_the_defaults_of_the_declared_keys() {
    use tepui_jobs_core::schedule::Schedule;
    use tepui_jobs_core::spec::{HealthCheck, JobKind, ReadinessCheck};

    let text = "kind = 'batch'\ncommand = 'x'\nhealth = {}\nreadiness = {}\nschedule = { cron = '@daily' }";
    let spec = super::read::read_job(&mut Section::root(text.parse().unwrap(), &[KEYS], &mut Vec::new()));

    let mut expected = JobSpec::new("", JobKind::Batch, "x");
    expected.task.health = Some(HealthCheck::default());
    expected.task.readiness = Some(ReadinessCheck::default());
    expected.schedule = Some(Schedule::new("@daily"));
    assert_eq!(spec, expected);
}
