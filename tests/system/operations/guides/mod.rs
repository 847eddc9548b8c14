//! The guides of the manual, run as they are written: their files, their commands and their output.

mod page;
mod terminal;

use std::fs;
use std::path::Path;

use anyhow::Result;
use tepui::cluster::Options;
use tepui_testkit::{Prerequisite, require, reserve_port};
use tepui_tests::harness::{self, TestBed};

use terminal::Terminal;

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
const MANUAL_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");

const QUICK_START: &str = "quickstart.md";
const PYTHON_GUIDE: &str = "guides/python-stream.md";
const SERVICE_GUIDE: &str = "guides/service.md";
const BATCH_GUIDES: [&str; 6] = [
    "reference/json-and-editors.md",
    "guides/backup.md",
    "guides/command.md",
    "guides/batch.md",
    "guides/schedule.md",
    "guides/pipeline.md",
];
/// The last one kills a master.
const STREAM_GUIDES: [&str; 4] =
    ["guides/sql.md", "streaming/tutorial.md", "guides/savepoint.md", "guides/failure.md"];

/// Follows the guides in turn on one cluster, which stands in for that of the quick start.
async fn follow_guides(options: Options, pages: &[&str]) -> Result<()> {
    let mut started = harness::start(options).await?;
    for page in pages {
        let dir = started.cluster.dir().join(page.trim_end_matches(".md"));
        Terminal::open(&dir, Some(&mut started.cluster))?.follow_guide(page).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_quick_start_prints_what_it_shows() -> Result<()> {
    // The page puts its cluster into the directory that the test bed watches.
    let bed = TestBed::create()?;
    Terminal::open(bed.dir(), None)?.follow_guide(QUICK_START).await
}

#[tokio::test]
async fn the_service_guide_prints_what_it_shows() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    // The instances listen, so they cannot have the ports that the agents of other tests offer.
    let ports: Vec<String> = (0..8).map(|_| reserve_port()).map(|port| format!("{port}-{port}")).collect();
    let resources = format!("cpus:2;mem:2048;disk:4096;ports:[{}]", ports.join(","));
    follow_guides(Options { resources, ..harness::options(TEPUI, 1, 1) }, &[SERVICE_GUIDE]).await
}

#[tokio::test]
async fn the_batch_and_backup_guides_print_what_they_show() -> Result<()> {
    follow_guides(harness::options(TEPUI, 1, 2), &BATCH_GUIDES).await
}

#[tokio::test]
async fn the_python_stream_guide_prints_what_it_shows() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }
    follow_guides(harness::options(TEPUI, 1, 2), &[PYTHON_GUIDE]).await
}

#[tokio::test]
async fn the_stream_guides_print_what_they_show() -> Result<()> {
    let mut options = harness::stable_options(TEPUI, 3, 2);
    // The guides show generations, so a stall must not replace a driver.
    options.master_args.push("--suspicion-timeout=10s".to_owned());
    follow_guides(options, &STREAM_GUIDES).await
}

#[test]
fn every_page_with_a_console_block_is_followed() -> Result<()> {
    let followed = [&[QUICK_START, PYTHON_GUIDE, SERVICE_GUIDE][..], &BATCH_GUIDES, &STREAM_GUIDES].concat();
    let mut pending = vec![Path::new(MANUAL_DIR).to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        } else if path.extension().is_some_and(|extension| extension == "md") {
            let is_guide = fs::read_to_string(&path)?.contains("\n```console\n");
            let is_followed = followed.iter().any(|page| Path::new(MANUAL_DIR).join(page) == path);
            assert_eq!(is_guide, is_followed, "{}", path.display());
        }
    }
    Ok(())
}
