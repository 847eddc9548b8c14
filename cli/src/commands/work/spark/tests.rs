//! Tests of the translation of a command line into a driver.

use clap::Parser;

use super::properties::Properties;
use super::submit::{SETTINGS_FILE, SubmitArgs};
use crate::jvm::{DriverArgs, Submission};

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: SubmitArgs,
}

/// Translates a command line in which `~` is a directory with some files.
fn translate(line: &str) -> anyhow::Result<(Submission, Properties, DriverArgs)> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    for name in ["app.py", "a.jar", "b c.jar", "env.tgz"] {
        std::fs::write(dir.join(name), "")?;
    }
    std::fs::write(dir.join("spark-defaults.conf"), "spark.a defaults\nspark.b defaults")?;
    std::fs::write(dir.join("own.conf"), "\u{feff}spark.b own\r\n")?;
    let line = format!("submit {line}");
    let words = line.split_whitespace().map(|word| word.replace('~', &dir.to_string_lossy()));
    let mut args = CommandLine::try_parse_from(words)?.args;
    let submission = args.build_submission(dir, dir)?;
    let mut settings = Properties::default();
    settings.load(&std::fs::read_to_string(dir.join(SETTINGS_FILE))?)?;
    Ok((submission, settings, args.driver))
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
    assert_eq!(settings.get("spark.archives"), Some("file:///proc/self/cwd/env.tgz#env"));
}

#[test]
fn secrets_stay_on_the_submitting_host() {
    let line = "-c spark.authenticate=true -c spark.authenticate.secret=hidden -c spark.mesos.secret=hidden ~/app.py";
    let (submission, settings, _) = translate(line).unwrap();
    let sent = format!("{:?} {:?} {settings:?}", submission.argv, submission.env);
    assert!(!sent.contains("hidden") && sent.contains("TEPUI_SPARK_GENERATE_SECRET"), "{sent}");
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
        ("--jars ~/*.zip", "no file matches"),
        ("--files ~/a.jar#app.py", "are both named app.py"),
        ("--archives ~/env.tgz#..", "cannot use '..'"),
        ("--master mesos://m:5050", "spark+tepui://"),
        ("--deploy-mode client", "for client mode, see"),
        ("~/own.conf", "is neither a .py nor a .jar file"),
        ("-c \u{200b}spark.a=1", "zero-width space"),
        ("--queue q", "unexpected argument"),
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
