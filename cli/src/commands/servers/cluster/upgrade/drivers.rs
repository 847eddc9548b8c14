//! The releases of the drivers and their executors.

use std::collections::BTreeMap;

use anyhow::Context;
use tepui_http::auth::{UserInfo, WHOAMI_PATH};
use tepui_proto::release::Release;
use tepui_proto::upgrade::{self, DriverKind, UPGRADE_KEY, UpgradeReport};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::DriverState;
use tepui_workloads::drivers::{framework_id, is_terminal};

use super::OutdatedProcess;
use crate::api;

/// A driver that is of an older release, or has not reported that all its executors are of this one.
pub(super) struct OutdatedDriver {
    pub(super) name: String,
    /// The driver or its executors, as far as they are known to be old.
    pub(super) processes: Vec<OutdatedProcess>,
    /// Whether it will not get there by itself.
    pub(super) needs_restart: bool,
}

/// What the command has to replace, and what it leaves alone.
#[derive(Default)]
pub(super) struct DriverSurvey {
    pub(super) outdated: Vec<OutdatedDriver>,
    pub(super) notes: Vec<String>,
}

impl DriverSurvey {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let drivers = client.get_drivers(None).await.context("list the drivers")?;
        let releases = list_releases(client).await?;
        // Masters of 0.1.0 lack this route.
        let caller = api::read::<UserInfo>(client, WHOAMI_PATH).await.ok().and_then(|user| user.principal);

        let mut survey = Self::default();
        let mut engines = Vec::new();
        for driver in drivers.iter().filter(|driver| !is_terminal(driver)) {
            let Some(spec) = &driver.spec else { continue };
            let Some(&release) = releases.get(framework_id(driver)) else { continue };
            let name = spec.name();
            let is_outdated = release < Some(Release::current());

            match DriverKind::of(spec) {
                DriverKind::Engine => engines.push(name),
                DriverKind::Program if is_outdated => survey.notes.push(format!(
                    "stream {name} runs a program of its own; to upgrade it, rebuild it and submit it with --replace"
                )),
                kind if kind.follows_agent() && is_outdated => {
                    if let Some(caller) = &caller && spec.principal.is_none() {
                        survey.notes.push(format!(
                            "driver {name} has no owner, and its restart makes {caller} the owner; to avoid that, let \
                             its user run `tepui restart-driver {name}` first"
                        ));
                    }

                    let kind = if kind == DriverKind::Jobs { "job driver" } else { "stream" };
                    let processes = vec![OutdatedProcess { kind, name: name.to_owned(), release }];
                    survey.outdated.push(OutdatedDriver { name: name.to_owned(), processes, needs_restart: true });
                }
                DriverKind::Stream => {
                    survey.outdated.extend(check_executors(name, &read_report(client, name).await?));
                }
                _ => {}
            }
        }

        // It may be the one at which an earlier run has stopped.
        let failed = drivers.iter().filter(|driver| driver.state() == DriverState::DriverFailed);
        for spec in failed.flat_map(|driver| &driver.spec).filter(|spec| DriverKind::of(spec).follows_agent())
        {
            survey
                .notes
                .push(format!("{} has failed, and is left alone; `tepui status` has the cause", spec.name()));
        }
        if !engines.is_empty() {
            survey.notes.push(format!(
                "Spark and Flink keep their plugin until they are submitted with --replace: {}",
                engines.join(", ")
            ));
        }
        Ok(survey)
    }

    pub(super) fn list_outdated(&self) -> Vec<OutdatedProcess> {
        self.outdated.iter().flat_map(|driver| driver.processes.clone()).collect()
    }
}

/// Checks a stream whose driver has this release. After an obstacle, only a new driver tries again.
fn check_executors(name: &str, report: &UpgradeReport) -> Option<OutdatedDriver> {
    let processes = report.outdated.iter().map(|executor| OutdatedProcess {
        kind: "executor",
        name: executor.task_id.clone(),
        release: executor.release,
    });
    let needs_restart = report.outdated.iter().any(|executor| executor.obstacle.is_some());
    (!report.is_finished()).then(|| OutdatedDriver {
        name: name.to_owned(),
        processes: processes.collect(),
        needs_restart,
    })
}

/// Returns, by framework ID, the release of the driver that has subscribed last.
pub(super) async fn list_releases(client: &Client) -> anyhow::Result<BTreeMap<String, Option<Release>>> {
    let frameworks = client.get_frameworks().await.context("list the frameworks")?.frameworks;
    let infos = frameworks.into_iter().filter_map(|framework| framework.framework_info);
    Ok(infos
        .filter_map(|info| Some((info.id.as_ref()?.value.clone()?, upgrade::find_release(&info))))
        .collect())
}

/// Returns a stream's report, which is empty until one of its drivers has written it.
pub(super) async fn read_report(client: &Client, name: &str) -> anyhow::Result<UpgradeReport> {
    let describe = || format!("read the register `{UPGRADE_KEY}` of {name}");
    let register = client.state_get(name, UPGRADE_KEY).await.with_context(describe)?;
    if register.value().is_empty() {
        return Ok(UpgradeReport::default());
    }
    serde_json::from_slice(register.value()).with_context(describe)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stream_is_awaited_until_its_driver_reports_the_end_and_restarted_only_after_an_obstacle() {
        let release = Release::current();
        for (report, needs_restart) in [
            (json!({}), Some(false)),
            (json!({"release": "0.4.0"}), Some(false)),
            (json!({"release": release, "is_pending": true}), Some(false)),
            (json!({"release": release, "outdated": [{}]}), Some(false)),
            (json!({"release": release, "outdated": [{"obstacle": "no_room"}]}), Some(true)),
            (json!({"release": release}), None),
        ] {
            let found = check_executors("s", &serde_json::from_value(report.clone()).unwrap());
            assert_eq!(found.map(|driver| driver.needs_restart), needs_restart, "{report}");
        }
    }
}
