//! Tests of the translation of a command line into a driver.

use std::io::Read;

use clap::Parser;
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState};

use super::host::SubmittingHost;
use super::placement::{Attributes, ClusterFacts};
use super::properties::Properties;
use super::submit::{SETTINGS_FILE, SubmitArgs, Surroundings, mark_first_generation};
use crate::commands::work::jvm::{DriverArgs, Submission};

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: SubmitArgs,
}

struct Outcome {
    submission: Submission,
    settings: Properties,
    driver: DriverArgs,
    messages: Vec<String>,
    _dir: tempfile::TempDir,
}

impl Outcome {
    fn get_variable(&self, name: &str) -> Option<&str> {
        self.submission.env.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    #[track_caller]
    fn assert_says(&self, part: &str) {
        assert!(self.messages.iter().any(|message| message.contains(part)), "{part}: {:#?}", self.messages);
    }
}

/// Translates a command line in which `~` is Spark's configuration directory, with `files` and some others.
fn submit(line: &str, files: &[(&str, &str)], mut surroundings: Surroundings) -> anyhow::Result<Outcome> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    for name in ["app.py", "a.jar", "b c.jar", "env.tgz"] {
        std::fs::write(dir.join(name), "")?;
    }
    zip::ZipWriter::new(std::fs::File::create(dir.join("env.zip"))?).finish()?;
    std::fs::write(dir.join("spark-defaults.conf"), "spark.a defaults\nspark.b defaults")?;
    std::fs::write(dir.join("own.conf"), "\u{feff}spark.b own\r\n")?;
    std::fs::create_dir(dir.join("hadoop"))?;
    for (name, text) in files {
        std::fs::write(dir.join(name), text)?;
    }

    let resolve = |text: &str| text.replace('~', &dir.to_string_lossy());
    surroundings.host.conf_dir = dir.to_owned();
    surroundings.host.variables.values_mut().for_each(|value| *value = resolve(value));
    let mut args =
        CommandLine::try_parse_from(format!("submit {line}").split_whitespace().map(resolve))?.args;
    let merged = args.read_settings(dir)?;
    let mut messages = Vec::new();
    let submission = args.build_submission(merged, &surroundings, dir, &mut messages)?;

    let mut settings = Properties::default();
    settings.load(&std::fs::read_to_string(dir.join(SETTINGS_FILE))?)?;
    Ok(Outcome { submission, settings, driver: args.driver, messages, _dir: temporary })
}

fn translate(line: &str) -> anyhow::Result<(Submission, Properties, DriverArgs)> {
    let outcome = submit(line, &[], Surroundings::default())?;
    Ok((outcome.submission, outcome.settings, outcome.driver))
}

/// Submits app.py. A word that starts with `spark.` is a setting.
fn submit_with(words: &str, files: &[(&str, &str)], surroundings: Surroundings) -> Outcome {
    submit(&format!(" {words} ~/app.py").replace(" spark.", " -c spark."), files, surroundings).unwrap()
}

fn submit_app(words: &str) -> Outcome {
    submit_with(words, &[], Surroundings::default())
}

fn on_host(variables: &[(&str, &str)]) -> Surroundings {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    Surroundings {
        host: SubmittingHost { variables, ..SubmittingHost::default() },
        ..Surroundings::default()
    }
}

#[test]
fn everything_after_the_application_belongs_to_it() {
    let (submission, settings, driver) =
        translate("--driver-java-options -Da=b ~/app.py --name $(x) -- -h").unwrap();
    assert_eq!(submission.argv[5..], ["./app.py", "--name", "$(x)", "--", "-h"]);
    assert_eq!((submission.default_name.as_str(), driver.name), ("app", None));
    assert_eq!(settings.get("spark.driver.extraJavaOptions"), Some("-javaagent:tepui-spark.jar -Da=b"));
    assert_eq!((submission.exclusive, submission.default_lease.as_secs()), (true, 30));
}

#[test]
fn settings_have_the_precedence_of_spark_submit() {
    for (flags, expected) in [
        ("-c spark.b=conf", [Some("defaults"), Some("conf")]),
        ("--properties-file ~/own.conf", [None, Some("own")]),
        ("--properties-file ~/own.conf --load-spark-defaults", [Some("defaults"), Some("own")]),
    ] {
        let (_, settings, _) = translate(&format!("{flags} ~/app.py")).unwrap();
        assert_eq!(["spark.a", "spark.b"].map(|key| settings.get(key)), expected, "{flags}");
    }
}

#[test]
fn the_driver_is_sized_and_placed_by_the_settings() {
    for (flags, expected) in [
        ("", (1.0, 1408)),
        ("--driver-cores 2 --driver-memory 10G -c spark.driver.memory=1g", (2.0, 11_264)),
        ("-c spark.driver.memoryOverhead=100", (1.0, 1124)),
    ] {
        let (submission, ..) = translate(&format!("{flags} ~/app.py")).unwrap();
        assert_eq!((submission.cpus, submission.mem_mib), expected, "{flags}");
    }
    let line = "--master spark+tepui://m:1,n:2 -c spark.mesos.role=etl -c spark.executor.uri=/s.tgz ~/app.py";
    let (.., driver) = translate(line).unwrap();
    assert_eq!(
        [driver.client.masters.unwrap(), driver.role.unwrap(), driver.engine_uri.unwrap()],
        ["m:1,n:2", "etl", "/s.tgz"]
    );
}

#[test]
fn local_files_get_uris_that_are_valid_in_every_sandbox() {
    let line =
        "--jars ~/*.jar,local:/x.jar --files file://~/own.conf#renamed --archives ~/env.tgz#env ~/a.jar";
    let (submission, settings, _) = translate(line).unwrap();
    let names: Vec<&str> = submission.files.iter().map(|(_, name)| name.as_str()).collect();
    assert_eq!(names, ["a.jar", "b c.jar", "env.tgz", "renamed", "tepui-spark.conf", "tepui-spark.sh"]);
    assert_eq!(submission.argv[5], "file:///proc/self/cwd/a.jar");
    assert_eq!(settings.get_list("spark.jars")[1..], ["file:///proc/self/cwd/b%20c.jar", "local:/x.jar"]);
    assert_eq!(settings.get("spark.files"), Some("file:///proc/self/cwd/renamed"));
    assert!(submission.env.contains(&("TEPUI_SPARK_ARCHIVES".to_owned(), "env.tgz#env".to_owned())));
}

#[test]
fn secrets_stay_on_the_submitting_host() {
    let line = "-c spark.authenticate=true -c spark.authenticate.secret=hidden -c spark.mesos.secret=hidden ~/app.py";
    let (submission, settings, _) = translate(line).unwrap();
    let sent = format!("{:?} {:?} {settings:?}", submission.argv, submission.env);
    assert!(!sent.contains("hidden") && sent.contains("TEPUI_SPARK_GENERATE_SECRET"), "{sent}");
}

#[test]
fn a_shuffle_service_stays_enabled_and_causes_a_warning() {
    for (value, is_warned) in [("true", true), ("false", false)] {
        let outcome = submit_app(&format!("spark.shuffle.service.enabled={value}"));
        assert_eq!(outcome.settings.get("spark.shuffle.service.enabled"), Some(value));
        assert_eq!(outcome.messages.iter().any(|line| line.contains("external shuffle service")), is_warned);
    }
}

#[test]
fn a_wait_flag_after_the_application_causes_a_warning() {
    for (line, is_warned) in [("~/app.py --wait", true), ("--wait ~/app.py --wait", false)] {
        let outcome = submit(line, &[], Surroundings::default()).unwrap();
        assert_eq!(outcome.messages.iter().any(|line| line.contains("put it first")), is_warned);
    }
}

#[test]
fn invalid_options_are_rejected_with_their_cause() {
    for (flags, expected) in [
        ("-c spark.mesos.coarse=false", "spark.mesos.coarse is not supported"),
        ("-c spark.mesos.driver.constraints=a:b", "spark.mesos.driver.constraints is not supported"),
        ("-c spark.a", "is not KEY=VALUE"),
        ("--driver-memory 1.5g", "expected a size"),
        ("--executor-cores 0", "expected a positive number"),
        ("--jars ~/missing.jar", "is not a file on this host"),
        ("--jars ~/*.war", "no file matches"),
        ("--files ~/a.jar#app.py", "are both named app.py"),
        ("--archives ~/env.tgz#..", "cannot use '..'"),
        ("--master mesos://m:5050", "spark+tepui://"),
        ("--deploy-mode client", "for client mode, see"),
        ("~/own.conf", "is neither a .py nor a .jar file"),
        ("-c \u{200b}spark.a=1", "zero-width space"),
        ("--archives ~/a.jar", "a.jar is not a complete ZIP file"),
        ("--proxy-user ana", "set HADOOP_USER_NAME"),
        ("--master yarn", "remove --master and keep the other options"),
        ("--master k8s://https://api:6443", "remove --master and keep the other options"),
        ("-c spark.tepui.executor.pull=never", "expected missing or always"),
    ] {
        let error = format!("{:#}", translate(&format!("{flags} ~/app.py")).err().unwrap());
        assert!(error.contains(expected), "{flags}: {error}");
    }
}

#[test]
fn properties_are_read_as_java_reads_them_and_survive_a_round_trip() {
    let mut read = Properties::default();
    read.load("# x\\\n a = 1 \r\n! y\nb:c=d\nc\\ \\=  2,\\\n   3\nd\ne é\\n\\ud83d\\ude00\\\\\nf==").unwrap();
    let expected = [("a", "1"), ("b", "c=d"), ("c =", "2,3"), ("d", ""), ("e", "é\n\u{1f600}\\"), ("f", "=")];
    assert_eq!(read.iter().collect::<Vec<_>>(), expected);
    let mut again = Properties::default();
    again.load(&read.render()).unwrap();
    assert_eq!(again, read);
    assert_eq!(again.load("\na \\u12").unwrap_err().to_string(), "line 2 has an invalid \\u escape");
}

#[test]
fn executors_get_files_and_archives_before_their_jvm_starts() {
    let outcome = submit_app(
        "--files ~/own.conf --jars ~/a.jar --archives ~/env.zip,~/env.zip#env,~/env.tgz --driver-class-path /x",
    );
    assert_eq!(
        outcome.get_variable("TEPUI_SPARK_DRIVER_FILES"),
        Some("a.jar,app.py,tepui-spark.conf,tepui-spark.sh")
    );
    assert_eq!(
        outcome.get_variable("TEPUI_SPARK_ARCHIVES"),
        Some("env.zip#env,env.zip#env.zip,env.tgz#env.tgz")
    );
    assert_eq!(outcome.get_variable("TEPUI_SPARK_DOWNLOADS"), None);
    assert_eq!(outcome.settings.get("spark.archives"), None);
    assert_eq!(outcome.settings.get("spark.driver.extraClassPath"), Some("/x:.:hadoop-conf"));

    let remote = submit_app("--archives hdfs:/env.tgz#env");
    assert_eq!(remote.settings.get("spark.archives"), Some("hdfs:/env.tgz#env"));
    assert_eq!(remote.get_variable("TEPUI_SPARK_DOWNLOADS"), Some("1"));
    assert_eq!(remote.get_variable("TEPUI_SPARK_DRIVER_FILES"), Some("app.py,tepui-spark.sh"));
}

#[test]
fn an_archive_that_cannot_be_unpacked_in_place_is_left_to_spark() {
    let outcome = submit_app("--py-files ~/env.zip --archives ~/env.zip,~/own.conf#conf");
    assert_eq!(outcome.get_variable("TEPUI_SPARK_ARCHIVES"), Some(""));
    assert_eq!(
        outcome.settings.get_list("spark.archives"),
        ["file:///proc/self/cwd/env.zip", "file:///proc/self/cwd/own.conf#conf"]
    );
    outcome.assert_says("env.zip is not unpacked to env.zip: another file has that name");
    outcome.assert_says("own.conf is not unpacked to conf: Spark unpacks only");
}

#[test]
fn ivy_settings_are_uploaded_unless_they_need_their_directory() {
    let submit =
        |text| submit_with("spark.jars.ivySettings=~/ivy.txt", &[("ivy.txt", text)], Surroundings::default());
    let plain = submit("<ivysettings><credentials passwd='x'/></ivysettings>");
    assert_eq!(
        plain.settings.get("spark.jars.ivySettings"),
        Some("file:///proc/self/cwd/tepui-ivysettings.xml")
    );
    plain.assert_says("has a password");

    let relative = submit("<ibiblio root='file://${ivy.settings.dir}/repository'/>");
    assert!(relative.settings.get("spark.jars.ivySettings").unwrap().ends_with("/ivy.txt"));
    relative.assert_says("is not uploaded");
}

#[test]
fn the_configuration_of_this_host_is_uploaded_as_to_yarn() {
    let core = "<property><name>fs.defaultFS</name><value>hdfs://nn:8020</value></property>";
    let files = [
        ("hadoop/core-site.xml", core),
        ("hadoop/hive-site.xml", "of Hadoop"),
        ("hive-site.xml", "of Spark"),
        ("log4j2.properties", ""),
    ];
    let outcome = submit_with("", &files, on_host(&[("YARN_CONF_DIR", "~/hadoop")]));
    outcome.assert_says(
        "3 configuration files of this host to hadoop-conf/; paths without a scheme are on hdfs://nn:8020",
    );

    let path = &outcome.submission.files.last().unwrap().0;
    let mut archive = zip::ZipArchive::new(std::fs::File::open(path).unwrap()).unwrap();
    let mut hive = String::new();
    archive.by_name("hadoop-conf/hive-site.xml").unwrap().read_to_string(&mut hive).unwrap();
    assert_eq!(hive, "of Spark");

    let off =
        submit_with("spark.tepui.uploadHadoopConf=false", &files, on_host(&[("YARN_CONF_DIR", "~/hadoop")]));
    assert_eq!(off.submission.files.len(), outcome.submission.files.len() - 1);
}

#[test]
fn the_submitters_python_is_passed_on_only_if_it_is_in_an_archive() {
    let host = |python| on_host(&[("PYSPARK_PYTHON", python), ("HADOOP_USER_NAME", "etl")]);
    for archive in ["~/env.zip#env", "hdfs:/x.tgz#env"] {
        let packed = submit_with(&format!("--archives {archive}"), &[], host("./env/bin/python"));
        assert_eq!(packed.get_variable("PYSPARK_PYTHON"), Some("./env/bin/python"));
        assert_eq!(packed.get_variable("HADOOP_USER_NAME"), Some("etl"));
    }

    let local = submit_with("--archives ~/env.zip#env", &[], host("/home/env/bin/python"));
    assert_eq!(local.get_variable("PYSPARK_PYTHON"), None);
    local.assert_says("warning: PYSPARK_PYTHON is not passed on");
}

#[test]
fn yarn_settings_are_translated() {
    let outcome = submit_app(
        "--queue root.data.etl --files ~/a.jar spark.yarn.appMasterEnv.CITY=Zürich spark.yarn.maxAppAttempts=2 \
         spark.yarn.am.attemptFailuresValidityInterval=1h spark.yarn.submit.waitAppCompletion=true \
         spark.yarn.dist.files=~/own.conf,~/missing spark.yarn.dist.archives=~/env.zip#env \
         spark.yarn.dist.jars=hdfs:/a.jar spark.yarn.driver.memoryOverhead=1g spark.yarn.executor.memoryOverhead=600",
    );
    assert_eq!((outcome.driver.role.as_deref(), outcome.driver.wait), (Some("data/etl"), true));
    assert!(format!("{:?}", outcome.driver).contains("attempts: 2, window: Some(3600s)"));
    assert_eq!(outcome.get_variable("CITY"), Some("Zürich"));
    assert_eq!(outcome.get_variable("TEPUI_SPARK_ARCHIVES"), Some("env.zip#env"));
    assert_eq!(
        outcome.settings.get_list("spark.files"),
        ["file:///proc/self/cwd/a.jar", "file:///proc/self/cwd/own.conf"]
    );
    assert_eq!(outcome.settings.get("spark.jars"), Some("hdfs:/a.jar"));
    assert_eq!(outcome.settings.get("spark.executor.memoryOverhead"), Some("600"));
    assert_eq!(outcome.submission.mem_mib, 2048);

    outcome.assert_says("spark.yarn.queue becomes --role data/etl");
    outcome.assert_says("missing in spark.yarn.dist.files is left out");
    assert_eq!(outcome.messages.iter().filter(|message| message.starts_with("warning")).count(), 1);
    assert_eq!(submit_app("--queue root.default").driver.role, None);
    submit_app("--keytab etl.keytab").assert_says("spark.kerberos.keytab has no effect");

    let waiting = submit_app("spark.yarn.submit.waitAppCompletion=true").driver;
    assert!(waiting.wait && format!("{waiting:?}").contains("attempts: 11, window: Some(1800s)"));
}

#[test]
fn kubernetes_settings_are_translated() {
    let agent = Attributes::from([("disk".to_owned(), "ssd".to_owned())]);
    let cluster = ClusterFacts { agents: vec![Attributes::new(), agent], ..ClusterFacts::default() };
    let words = " container.image=both executor.container.image=own container.image.pullPolicy=Always driverEnv.A=$b \
                 driver.label.team=data executor.label.at=a:b,c node.selector.disk=ssd node.selector.pool=spot \
                 driver.request.cores=250m executor.request.cores=0.5 memoryOverheadFactor=0.5";
    let words = words.replace(' ', " spark.kubernetes.") + " spark.mesos.task.labels=tier:1";
    let outcome = submit_with(&words, &[], Surroundings { cluster, ..Surroundings::default() });

    let variables = ["TEPUI_SPARK_IMAGE", "TEPUI_SPARK_EXECUTOR_IMAGE", "TEPUI_SPARK_EXECUTOR_PULL", "A"];
    assert_eq!(variables.map(|name| outcome.get_variable(name)), ["both", "own", "always", "$b"].map(Some));
    assert_eq!(outcome.driver.image.name.as_deref(), Some("both"));
    assert_eq!((outcome.submission.cpus, outcome.submission.mem_mib), (0.25, 1536));
    assert_eq!(outcome.submission.labels, [("team".to_owned(), "data".to_owned())]);

    let keys = ["spark.mesos.task.labels", "spark.mesos.constraints", "spark.tepui.executor.cpus"];
    assert_eq!(
        keys.map(|key| outcome.settings.get(key)),
        [r"at:a\:b\,c,tier:1", "disk:ssd", "0.5"].map(Some)
    );
    outcome.assert_says("node.selector.pool has no effect: no agent has the attributes disk:ssd;pool:spot");
}

#[test]
fn an_image_reaches_the_executors_unless_they_have_their_own() {
    for (words, expected) in [
        ("", [None, None]),
        ("--image a spark.kubernetes.container.image=b", [Some("a"), Some("a")]),
        ("spark.mesos.executor.docker.image=a", [Some("a"), Some("a")]),
        ("spark.kubernetes.driver.container.image=a", [Some("a"), Some("a")]),
        (
            "spark.kubernetes.driver.container.image=a spark.kubernetes.container.image=b",
            [Some("a"), Some("b")],
        ),
        ("spark.kubernetes.executor.container.image=a", [None, Some("a")]),
    ] {
        let outcome = submit_app(words);
        let images =
            [outcome.driver.image.name.as_deref(), outcome.get_variable("TEPUI_SPARK_EXECUTOR_IMAGE")];
        assert_eq!(images, expected, "{words}");
    }
}

#[test]
fn leftovers_of_another_cluster_are_warnings_and_change_nothing() {
    let defaults =
        "spark.kubernetes.container.image=old\nspark.yarn.submit.waitAppCompletion=true\nspark.yarn.queue=q";
    let cluster = ClusterFacts { queue_refusal: Some("not yours".to_owned()), ..ClusterFacts::default() };
    let surroundings = Surroundings { cluster, ..Surroundings::default() };
    let outcome = submit_with("", &[("spark-defaults.conf", defaults)], surroundings);

    outcome.assert_says("container.image has no effect: spark-defaults.conf may name");
    outcome.assert_says("waitAppCompletion has no effect: from spark-defaults.conf");
    outcome.assert_says("queue has no effect: not yours");
    assert_eq!((outcome.driver.image.name, outcome.driver.role, outcome.driver.wait), (None, None, false));
}

#[test]
fn every_setting_without_effect_is_named_with_the_reason() {
    for (words, expected) in [
        ("spark.yarn.tags=a", "spark.yarn.tags has no effect: Tepui has no equivalent"),
        ("spark.yarn.am.memory=1g", "there is no ApplicationMaster"),
        ("spark.kerberos.keytab=/etl.keytab", "neither logs in to Kerberos"),
        ("spark.kubernetes.container.image.pullSecrets=hub", "--registry-secret"),
        ("spark.kubernetes.container.image.pullPolicy=Never", "pass --pull"),
        ("spark.kubernetes.driver.label.tepui.engine=x", "are Tepui's own"),
        ("spark.kubernetes.driver.request.cores=NaN", "is not a number of CPUs"),
        ("spark.yarn.appMasterEnv.PATH=$PATH:/x", "YARN would expand"),
        ("spark.yarn.appMasterEnv.A=a --env A=b", "--env takes precedence"),
        ("spark.yarn.submit.waitAppCompletion=true --policy always", "does not end"),
        ("spark.yarn.maxAppAttempts=0", "not a positive whole number"),
        ("spark.yarn.am.attemptFailuresValidityInterval=1h", "set spark.yarn.maxAppAttempts too"),
        ("spark.yarn.driver.memoryOverhead=much", "expected a size"),
        ("spark.yarn.queue=a --role b", "--role or spark.mesos.role takes precedence"),
        ("spark.yarn.queue=a --secret key", "another role has other secrets"),
    ] {
        let outcome = submit_app(words);
        outcome.assert_says(expected);
        assert!(outcome.messages.len() == 1 && outcome.messages[0].starts_with("warning: "), "{words}");
        assert_eq!(outcome.get_variable("TEPUI_SPARK_REPORTED_SETTINGS"), words.split('=').next());
    }
}

#[test]
fn a_submission_begins_after_a_terminated_driver_and_continues_through_a_replacement() {
    let mark = |known: Option<&Driver>| {
        let mut spec = DriverSpec::default();
        mark_first_generation(&mut spec, known);
        spec
    };
    let driver = |state: DriverState, generation, spec| Driver {
        state: Some(state.into()),
        generation: Some(generation),
        spec: Some(spec),
        ..Driver::default()
    };

    let first = mark(None);
    let second = mark(Some(&driver(DriverState::DriverFailed, 4, first.clone())));
    assert_eq!([first.labels[0].value(), second.labels[0].value()], ["1", "5"]);
    assert_eq!(mark(Some(&driver(DriverState::DriverRunning, 7, second.clone()))), second);
}
