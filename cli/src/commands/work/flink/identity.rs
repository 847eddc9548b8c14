//! The name and the role of a job's driver, where settings for YARN or Kubernetes ask for them.
//!
//! State belongs to a name, and secrets to a role. So a job that the cluster already knows keeps both.

use anyhow::{Context, ensure};
use tepui_proto::ids;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_workloads::applications::engine_of;

use super::plan::DriverSettings;
use crate::commands::work::jvm::DriverArgs;
use crate::commands::work::spark::placement::{find_refusal, to_role};
use crate::output::print_status;

/// Sets `--name` and `--role` unless they are given, and reports what becomes of their settings.
pub(super) async fn apply(
    driver: &mut DriverArgs,
    settings: &DriverSettings,
    default_name: &str,
) -> anyhow::Result<()> {
    if let (None, Some(text)) = (&driver.name, &settings.name) {
        driver.name = Box::pin(choose_name(driver, text, default_name)).await?;
    }

    if let (None, Some(role)) = (&driver.role, settings.queue.as_deref().and_then(to_role)) {
        let known = find_job(driver, driver.name.as_deref().unwrap_or(default_name)).await?;
        let refusal = match check_move(driver, known.as_ref(), &role) {
            Ok(()) => {
                Box::pin(find_refusal(&driver.client, &role)).await.context("check the queue's role")?
            }
            Err(error) => Some(error.to_string()),
        };
        match refusal {
            None => {
                print_status(&format!("yarn.application.queue becomes --role {role}"));
                driver.role = Some(role);
            }
            Some(reason) => print_status(&format!("warning: yarn.application.queue is ignored: {reason}")),
        }
    }
    Ok(())
}

async fn choose_name(driver: &DriverArgs, text: &str, default_name: &str) -> anyhow::Result<Option<String>> {
    let name = driver.driver_name(text);
    if ids::validate_id(&name).is_err() {
        print_status(&format!(
            "warning: {text:?} gives no valid driver name, so the job is named {default_name}"
        ));
        return Ok(None);
    }
    if name == default_name || find_job(driver, default_name).await?.is_none() {
        print_status(&format!("the application's name becomes --name {name}"));
        return Ok(Some(name));
    }

    // A guess would replace another job, or resume its state.
    ensure!(
        find_job(driver, &name).await?.is_none(),
        "both {name} and {default_name} exist; choose one with --name"
    );
    print_status(&format!(
        "warning: the job keeps the name {default_name}, under which it ran before; for a separate job, add --name {name}"
    ));
    Ok(None)
}

fn check_move(driver: &DriverArgs, known: Option<&DriverSpec>, role: &str) -> anyhow::Result<()> {
    match known {
        Some(spec) => {
            ensure!(spec.role() == role, "the job ran with another role; to move it, add --role {role}")
        }
        None => ensure!(!driver.has_secrets(), "secrets belong to a role; to use it, add --role {role}"),
    }
    Ok(())
}

async fn find_job(driver: &DriverArgs, name: &str) -> anyhow::Result<Option<DriverSpec>> {
    let known = driver.client.client()?.get_drivers(Some(name)).await.context("look up the driver")?.pop();
    Ok(known.and_then(|known| known.spec).filter(|spec| engine_of(spec) == Some(super::FLINK.name)))
}
