//! The build information of the real executable. The copies in `tepui-tests` report a fixed one.

use serde_json::Value;

use crate::tepui;

#[tokio::test]
async fn the_executable_reports_its_commit_and_build_date() -> anyhow::Result<()> {
    let output = tepui("127.0.0.1:1", &["version", "--client", "--output=json"]).await.ensure_success()?;
    let version: Value = serde_json::from_str(&output)?;
    let build = &version["client"];
    assert_eq!(build["build_date"].as_str().map(str::len), Some("2001-01-01 00:00:00".len()), "{build}");

    // HEAD may have moved since the build, so only the form of the commit is compared.
    let mut git = std::process::Command::new("git");
    let head = git.args(["-C", "..", "rev-parse", "HEAD"]).output();
    let is_checkout =
        std::path::Path::new("../.git").exists() && head.is_ok_and(|head| head.status.success());
    assert_eq!(build["git_sha"].as_str().map(str::len), is_checkout.then_some(40), "{build}");
    Ok(())
}
