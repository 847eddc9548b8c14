//! Start-up cost of a cached image: `tepui run` with and without `--image`, in alternating rounds.

use std::time::Instant;

use tepui::cluster::Options;
use tepui_testkit::image::{BUSYBOX, TestImage};
use tepui_testkit::registry::{self, Access, Registry};
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness;

use crate::{Figure, Settings};

pub(crate) async fn start_times(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    if !require(Prerequisite::Containers(&[BUSYBOX, registry::PROGRAM, "curl"])) {
        return Ok(Vec::new());
    }
    let registry = Registry::start(Access::Open);
    let image = registry.push("bench", "1", &TestImage::busybox());
    let options = Options { agents: 1, log: "warn".to_owned(), ..Options::new(&settings.executable, "") };
    let test = harness::start(options).await?;
    let (mut plain, mut cached) = (Vec::new(), Vec::new());
    for _round in 0..=if settings.short { 3 } else { 50 } {
        for (flags, samples) in [(&[][..], &mut plain), (&["--image", &image], &mut cached)] {
            let began = Instant::now();
            let output = test.cluster.command().arg("run").args(flags).args(["--", "true"]).output().await?;
            anyhow::ensure!(output.status.success(), "{output:?}");
            samples.push(began.elapsed().as_secs_f64() * 1000.0);
        }
    }
    // The first round pulls the image.
    Ok(vec![
        Figure::of("images", "tepui run -- true", "ms", "", plain.split_off(1)),
        Figure::of("images", "the same in a cached image", "ms", "<= 100 more", cached.split_off(1)),
    ])
}
