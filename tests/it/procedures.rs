//! Runner for the commands documented in `docs/operations/masters.md`, against a local cluster. A command that is not
//! on the page fails the test.

use std::process::{Command, Output};

use anyhow::Context;
use serde_json::Value;

use crate::TEPUI;

/// The documentation page, with the local substitutes for its example paths and addresses.
pub(crate) struct Page {
    text: String,
    places: Vec<(&'static str, String)>,
}

impl Page {
    pub(crate) fn open(places: &[(&'static str, String)]) -> anyhow::Result<Page> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/masters.md");
        let text =
            std::fs::read_to_string(path).context("read docs/operations/masters.md")?.replace("\\\n", "");
        Ok(Page { text, places: places.to_vec() })
    }

    /// Checks that `line` is on the page, and returns its words with the local paths and addresses substituted.
    pub(crate) fn words(&self, line: &str) -> anyhow::Result<Vec<String>> {
        let is_line = |one: &str| one.split_whitespace().eq(line.split_whitespace());
        let shown = self.text.lines().any(|one| one.starts_with("    ") && is_line(one));
        anyhow::ensure!(shown, "docs/operations/masters.md does not show: {line}");
        let mut line = line.to_owned();
        for (place, here) in &self.places {
            line = line.replace(place, here);
        }
        Ok(line.split_whitespace().map(str::to_owned).collect())
    }

    /// Runs a command from the page with extra arguments.
    pub(crate) fn run(&self, line: &str, further: &[&str]) -> anyhow::Result<Output> {
        let words = self.words(line)?;
        let (program, words) = words.split_first().context("an empty line")?;
        let program = if program == "tepui" { TEPUI } else { program };
        let mut command = Command::new(program);
        command.args(words).args(further).env_remove("TEPUI_MASTERS");
        command.output().with_context(|| format!("run {line}"))
    }

    /// Runs a command from the page that must succeed.
    pub(crate) fn succeed(&self, line: &str, further: &[&str]) -> anyhow::Result<Output> {
        let output = self.run(line, further)?;
        anyhow::ensure!(output.status.success(), "{line}: {}", text(&output.stderr));
        Ok(output)
    }

    /// Runs a command from the page that must succeed, and parses its output as JSON.
    pub(crate) fn json(&self, line: &str, further: &[&str]) -> anyhow::Result<Value> {
        let output = self.succeed(line, further)?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("read {}", text(&output.stdout)))
    }

    /// Runs a command from the page that must fail, and returns its stderr.
    pub(crate) fn fail(&self, line: &str, further: &[&str]) -> anyhow::Result<String> {
        let output = self.run(line, further)?;
        anyhow::ensure!(!output.status.success(), "{line} succeeded: {}", text(&output.stdout));
        Ok(text(&output.stderr))
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
