//! Building a plugin's jar with a real compiler, from a stub of an engine and of the sources.

use std::fs;
use std::path::Path;

use tepui_testkit::{Prerequisite, require};
use tokio::process::Command;

use super::output;
use crate::harness::executable;

/// A zip archive without entries.
const EMPTY_JAR: &[u8; 22] = b"PK\x05\x06\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

fn write(path: &Path, content: impl AsRef<[u8]>) -> std::io::Result<()> {
    fs::create_dir_all(path.with_file_name(""))?;
    fs::write(path, content)
}

#[tokio::test]
#[ignore = "needs Spark and Flink; see .ci/full smoke"]
async fn a_jar_is_reproducible_and_cached_and_failures_name_their_cause() -> anyhow::Result<()> {
    if !require(Prerequisite::Engines) {
        return Ok(());
    }
    let scratch = tempfile::Builder::new().prefix("with space ").tempdir()?;
    let dir = scratch.path();
    write(&dir.join("pyspark/__init__.py"), "raise SystemExit('must not be imported')")?;
    write(&dir.join("pyspark/jars/spark-core_2.13-4.0.0.jar"), EMPTY_JAR)?;
    write(&dir.join("client/src/a/A.java"), "package a; public class A {}")?;
    write(&dir.join("spark/src/b/B.java"), "package b; class B extends a.A {}")?;
    write(&dir.join("jre/bin/java"), "")?;
    let jar = |cache: &str| {
        let mut command = Command::new(executable());
        command.args(["spark", "jar"]).env_remove("SPARK_HOME").env("PYTHONPATH", dir);
        command.env("TEPUI_JVM_SOURCES", dir).env("TEPUI_CACHE_DIR", dir.join(cache));
        command
    };

    let (mut first, mut second) = (jar("shared"), jar("shared"));
    let (path, concurrent) = tokio::try_join!(output(&mut first), output(&mut second))?;
    assert_eq!(path, concurrent);
    let rebuilt = output(&mut jar("other")).await?;
    assert_eq!(fs::read(path.trim())?, fs::read(rebuilt.trim())?);
    assert_eq!(output(jar("shared").env("JAVA_HOME", dir.join("jre"))).await?, path);

    write(&dir.join("spark/src/b/B.java"), "package b; class B extends Missing {}")?;
    for (command, expected) in [
        (&mut jar("shared"), "b/B.java:1"),
        (jar("shared").env("JAVA_HOME", dir.join("jre")), "has only a JRE"),
        (jar("shared").env("JAVA_HOME", dir), "has no Java"),
        (jar("shared").env("SPARK_HOME", dir), "(from SPARK_HOME) is not a Spark home"),
        (jar("shared").env("PATH", dir), "pip install pyspark"),
    ] {
        let error = output(command).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    Ok(())
}
