//! The guides of the manual, run as they are written: their files, their commands and their output.

mod page;
mod terminal;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Result;
use tepui::cluster::Options;
use tepui_testkit::{Prerequisite, find_program, require, require_found, reserve_port};
use tepui_tests::harness::{self, TestBed};

use page::Step;
use terminal::Terminal;

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
const MANUAL_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");

const README: &str = "../README.md";
const QUICK_START: &str = "quickstart.md";
/// It stops masters, so it cannot share a cluster with the guide that has already killed one.
const FRAMEWORK_GUIDE: &str = "guides/framework.md";
/// It needs a secure cluster, and Traefik.
const HTTPS_GUIDE: &str = "guides/https.md";
const PYTHON_GUIDES: [&str; 2] = ["guides/service.md", "guides/python-stream.md"];
/// What a reader also submits to the same cluster, and other tests run.
const OTHER_WORK: [&str; 4] =
    ["operations/deploy.md", "python/streams.md", "../examples/events.toml", "../examples/stack/events.toml"];

fn read_page(page: &str) -> Result<String> {
    Ok(fs::read_to_string(Path::new(MANUAL_DIR).join(page))?)
}

/// Returns the pages with commands that follow the quick start, in the order of the manual.
fn list_guides() -> Result<Vec<String>> {
    let mut guides = Vec::new();
    for line in read_page("SUMMARY.md")?.lines() {
        let Some((_, link)) = line.split_once("](") else { continue };
        let page = link.trim_end_matches(')');
        if page.ends_with(".md") && page != QUICK_START && read_page(page)?.contains("\n```console\n") {
            guides.push(page.to_owned());
        }
    }

    assert!(guides.len() >= 12, "{guides:?}");
    Ok(guides)
}

/// Returns the options of a cluster like that of the quick start.
fn build_cluster_options() -> Options {
    let mut options = harness::stable_options(TEPUI, 3, 2);
    // The guides show generations, so a stall must not replace a driver.
    options.master_args.push("--suspicion-timeout=10s".to_owned());
    // Instances listen, so they cannot have the ports that the agents of other tests offer.
    for _ in 0..options.agents {
        let ports: Vec<_> = (0..8).map(|_| format!("{0}-{0}", reserve_port())).collect();
        let resources = format!("cpus:2;mem:2048;disk:4096;ports:[{}]", ports.join(","));
        options.agent_variants.push((resources, Vec::new()));
    }
    options
}

#[tokio::test]
async fn the_quick_start_prints_what_it_shows() -> Result<()> {
    // The page puts its cluster into the directory that the test bed watches.
    let bed = TestBed::create()?;
    Terminal::open(bed.dir(), None)?.follow_guide(QUICK_START).await
}

#[tokio::test]
async fn the_readme_prints_what_it_shows() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut started = harness::start(build_cluster_options()).await?;
    let dir = started.cluster.dir().join("readme");
    Terminal::open(&dir, Some(&mut started.cluster))?.follow_guide(README).await
}

#[tokio::test]
async fn the_guides_print_what_they_show_one_after_another_on_one_cluster() -> Result<()> {
    let mut started = harness::start(build_cluster_options()).await?;
    for page in list_guides()?.into_iter().filter(|page| page != FRAMEWORK_GUIDE && page != HTTPS_GUIDE) {
        if PYTHON_GUIDES.contains(&page.as_str()) && !require(Prerequisite::Python) {
            continue;
        }
        let dir = started.cluster.dir().join(page.trim_end_matches(".md"));
        Terminal::open(&dir, Some(&mut started.cluster))?.follow_guide(&page).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_framework_over_plain_http_runs_each_step_once_through_a_pause_and_kills() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut started = harness::start(harness::options(TEPUI, 3, 1)).await?;
    let dir = started.cluster.dir().join("guide");
    Terminal::open(&dir, Some(&mut started.cluster))?.follow_guide(FRAMEWORK_GUIDE).await
}

#[tokio::test]
async fn a_service_is_reached_over_https_through_traefik() -> Result<()> {
    let Some(traefik) = require_found("Traefik (.ci/peers traefik)", find_program("traefik")) else {
        return Ok(());
    };
    let needs = [Prerequisite::Python, Prerequisite::Program("curl"), Prerequisite::Program("openssl")];
    if !needs.into_iter().all(require) {
        return Ok(());
    }

    let mut options = harness::stable_options(TEPUI, 1, 1);
    options.secure = true;
    let ports: Vec<_> = (0..6).map(|_| format!("{0}-{0}", reserve_port())).collect();
    options
        .agent_variants
        .push((format!("cpus:4;mem:2048;disk:4096;ports:[{}]", ports.join(",")), Vec::new()));

    let mut started = Box::pin(harness::start(options)).await?;
    let dir = started.cluster.dir().join("guide");
    let terminal = Terminal::open(&dir, Some(&mut started.cluster))?;
    std::os::unix::fs::symlink(traefik, dir.join("bin/traefik"))?;
    terminal.follow_guide(HTTPS_GUIDE).await
}

#[test]
fn the_blocks_of_the_framework_guide_make_up_its_example() -> Result<()> {
    let mut blocks = Vec::new();
    for step in page::parse_steps(&read_page(FRAMEWORK_GUIDE)?)? {
        if let Step::AppendToFile { name, text } = step
            && name == "http_steps.py"
        {
            blocks.push(text);
        }
    }

    assert_eq!(blocks.join("\n\n"), read_page("../examples/python/http_steps.py")?);
    Ok(())
}

#[test]
fn no_two_guides_give_their_work_the_same_name() -> Result<()> {
    let guides = list_guides()?;
    let mut pages = BTreeMap::new();
    for page in guides.iter().map(String::as_str).chain(OTHER_WORK) {
        for name in read_page(page)?.lines().filter_map(|line| line.trim().strip_prefix("name = ")) {
            let first = *pages.entry(name.to_owned()).or_insert(page);
            assert_eq!(first, page, "both use the name {name}");
        }
    }
    Ok(())
}
