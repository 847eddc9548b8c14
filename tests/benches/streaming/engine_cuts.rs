//! The gap in the output of Spark and Flink after a power cut, on three separate hosts with default timers.

use tepui_tests::hosts::run_in_site;
use tepui_tests::hosts::stack::engines::{self, Gap, Installations};

use crate::{Figure, Settings};

const ID: &str = "engine-cuts";

/// Runs `engine-cuts`. Each round has a new cluster, whose output is recounted.
pub(crate) fn measure(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for application in [&engines::DSTREAMS, &engines::STRUCTURED, &engines::FLINK] {
        let name = application.name;
        if !settings.engines.is_empty() && !settings.engines.iter().any(|engine| engine == name) {
            continue;
        }
        let Some(installations) = Installations::find(application) else { continue };

        let mut leader = Vec::new();
        let mut driver = Vec::new();
        for _ in 0..settings.count_rounds() {
            let gaps = run_in_site(&settings.executable, async |site| {
                engines::run(&site, application, &installations).await
            })?;
            leader.push(gaps.leader);
            driver.push(gaps.driver);
        }

        figures.extend(summarize(&format!("{name}, power cut of the leader's host"), &leader));
        figures.extend(summarize(&format!("{name}, power cut of the driver's host"), &driver));
    }
    Ok(figures)
}

fn summarize(cut: &str, gaps: &[Gap]) -> Vec<Figure> {
    let added = gaps.iter().map(|gap| gap.added_by_tepui().as_secs_f64()).collect();
    let mut figures = vec![Figure::of(ID, &format!("{cut}: added by Tepui"), "s", "<= 5", added)];

    for (index, (part, _)) in Gap::default().list_parts().into_iter().enumerate() {
        let samples = gaps.iter().map(|gap| gap.list_parts()[index].1.as_secs_f64()).collect();
        figures.push(Figure::of(ID, &format!("{cut}: {part}"), "s", "", samples));
    }
    figures
}
