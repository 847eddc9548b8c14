//! What a submission keeps of the previous one. Every command and route that replaces or resumes a stream calls this.
//!
//! Flags and a submitter's defaults give a stream settings that its file lacks. Leaving one out keeps it, and naming it
//! changes it.

use anyhow::Context;
use serde::Deserialize;
use tepui_proto::MediaType;
use tepui_proto::stream_stop;
use tepui_sdk::leader_call::Repeat;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_sdk::transport::Request;

use super::files::set_key;
use super::{SubmitterDefaults, is_elastic, is_stream, job_of, set_defaults, sizing};
use crate::language::job::Job;
use crate::runtime::driver::memory;

/// What becomes of the settings that a submission does not name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PreviousSettings {
    /// They stay as they are.
    Keep,
    /// They return to their defaults.
    Reset,
}

#[derive(Deserialize)]
struct StoredSecret {
    role: String,
    name: String,
}

#[derive(Deserialize)]
struct Permission {
    allowed: bool,
}

/// Completes a result of [`super::driver_spec`] with the settings of the previous submission, if there is one, and then
/// with `defaults`. Returns warnings. Change the driver's own settings afterwards.
///
/// # Errors
/// If no leading master responds, or the job is not valid with these settings.
pub async fn prepare_update(
    client: &Client,
    spec: &mut DriverSpec,
    defaults: SubmitterDefaults,
    settings: PreviousSettings,
) -> anyhow::Result<Vec<String>> {
    let mut drivers = client.get_drivers(Some(spec.name())).await.context("look up the driver")?;
    let mut warnings = Vec::from_iter(Box::pin(sizing::adapt_to_cluster(client, spec)).await);

    let Some(previous) = drivers.pop().and_then(|driver| driver.spec) else {
        return set_defaults(spec, defaults).map(|()| warnings);
    };

    // If the secrets cannot be listed, all are kept.
    let deleted = Box::pin(find_deleted_secrets(client, &previous)).await.unwrap_or_default();
    warnings.extend(merge(spec, &previous, &deleted, defaults, settings)?);
    Ok(warnings)
}

/// Returns the secrets of a driver that its role no longer has. Keeping one would prevent the next launch.
async fn find_deleted_secrets<'a>(client: &Client, spec: &'a DriverSpec) -> Option<Vec<&'a str>> {
    let mut names = list_secrets(spec);
    if !names.is_empty() {
        let request = Request::get("/tepui/v1/secrets");
        let response = client.caller().call(&request, Repeat::Idempotent, client.deadline()).await.ok()?;
        let stored: Vec<StoredSecret> = serde_json::from_slice(&response.body).ok()?;

        // The list is also empty for a user who may use the role's secrets, but not list them.
        if stored.iter().all(|secret| secret.role != spec.role())
            && !Box::pin(may_list_secrets(client, spec.role())).await?
        {
            return None;
        }
        names.retain(|name| !stored.iter().any(|secret| secret.role == spec.role() && secret.name == *name));
    }
    Some(names)
}

async fn may_list_secrets(client: &Client, role: &str) -> Option<bool> {
    let question = serde_json::json!({ "action": "list_secrets", "object": role });
    let request = Request::post("/tepui/v1/auth/can-i", MediaType::Json, question.to_string().into());
    let response = client.caller().call(&request, Repeat::Idempotent, client.deadline()).await.ok()?;
    Some(serde_json::from_slice::<Permission>(&response.body).ok()?.allowed)
}

fn merge(
    spec: &mut DriverSpec,
    previous: &DriverSpec,
    deleted_secrets: &[&str],
    defaults: SubmitterDefaults,
    settings: PreviousSettings,
) -> anyhow::Result<Vec<String>> {
    // A job that this release cannot parse must remain replaceable.
    let previous_job = job_of(previous).ok().flatten();

    let mut warnings = Vec::new();
    if settings == PreviousSettings::Keep && is_stream(previous) {
        let mut secrets = previous_job.as_ref().map(|job| job.secrets.clone()).unwrap_or_default();
        secrets.retain(|binding| deleted_secrets.iter().all(|name| binding.split(',').next() != Some(*name)));
        warnings = keep_identity(spec, previous, secrets, &defaults)?;
        keep_driver_settings(spec, previous, previous_job.as_ref());
    }
    set_defaults(spec, defaults)?;
    warnings.extend(list_identity_changes(previous, spec));

    if let Some((before, after)) = previous_job.zip(job_of(spec)?)
        && after.executors.count < before.executors.count
    {
        let count = if is_elastic(spec) {
            "as many as its load needs".to_owned()
        } else {
            after.executors.count.to_string()
        };
        warnings.push(format!(
            "{} goes from {} executors to {count}; `executors.count` in the file overrides `tepui stream scale`",
            after.name, before.executors.count
        ));
    }
    Ok(warnings)
}

/// Keeps `role`, `user` and `secrets`. Each gets a warning, because it may have been removed from the file on purpose.
fn keep_identity(
    spec: &mut DriverSpec,
    previous: &DriverSpec,
    secrets: Vec<String>,
    defaults: &SubmitterDefaults,
) -> anyhow::Result<Vec<String>> {
    let job = job_of(spec)?.context("the driver does not run a streaming job")?;
    let named: toml::Table = toml::from_str(job.as_toml())?;
    let mut kept: Vec<(&str, toml::Value)> = Vec::new();

    if !named.contains_key("role") && previous.role() != defaults.role.as_deref().unwrap_or(&job.role) {
        spec.role.clone_from(&previous.role);
        kept.push(("role", previous.role().into()));
    }
    if let Some(user) = find_user(previous)
        && !named.contains_key("user")
        && defaults.user.as_deref() != Some(user)
    {
        kept.push(("user", user.into()));
    }
    if !secrets.is_empty() && !named.contains_key("secrets") {
        // They are added again in the order of the first submission, so that a repeated one changes nothing.
        let environment = spec.command.get_or_insert_default().environment.get_or_insert_default();
        environment.variables.retain(|variable| variable.secret.is_none());
        kept.insert(0, ("secrets", secrets.into()));
    }

    let mut warnings = Vec::new();
    for (key, value) in kept {
        let name = &job.name;
        warnings.push(format!(
            "{name} keeps `{key} = {value}`; to change that, set `{key}` in the file, or use \
             `tepui job run --reset-settings`"
        ));
        set_key(spec, key, value)?;
    }
    Ok(warnings)
}

/// Keeps everything that the job file does not determine.
fn keep_driver_settings(spec: &mut DriverSpec, previous: &DriverSpec, previous_job: Option<&Job>) {
    let mut previous = memory::without_growth(previous);
    stream_stop::restore_policy(&mut previous);

    sizing::inherit(spec, &mut previous, previous_job);

    let DriverSpec { name, role, command, principal, labels, .. } = std::mem::take(spec);
    *spec = DriverSpec { name, role, command, principal, ..previous };
    for label in labels {
        if !spec.labels.contains(&label) {
            spec.labels.push(label);
        }
    }
}

/// Returns warnings if the replacement of a driver, of any kind, lacks its Unix user or one of its secrets.
pub fn list_identity_changes(previous: &DriverSpec, next: &DriverSpec) -> Vec<String> {
    let name = next.name();
    let mut warnings = Vec::new();
    if let Some(user) = find_user(previous).filter(|user| find_user(next) != Some(user)) {
        let successor = find_user(next).unwrap_or("the agent's user");
        warnings.push(format!("{name} no longer runs as the Unix user {user}, but as {successor}"));
    }

    let kept = list_secrets(next);
    for secret in list_secrets(previous).into_iter().filter(|secret| !kept.contains(secret)) {
        warnings.push(format!("{name} no longer gets the secret {secret}"));
    }
    warnings
}

fn find_user(spec: &DriverSpec) -> Option<&str> {
    spec.command.as_ref()?.user.as_deref()
}

fn list_secrets(spec: &DriverSpec) -> Vec<&str> {
    let environments = spec.command.iter().flat_map(|command| &command.environment);
    let variables = environments.flat_map(|environment| &environment.variables);
    variables.filter_map(|variable| Some(variable.secret.as_ref()?.reference.as_ref()?.name())).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tepui_sdk::tepui::operator::supervise::Policy;

    use super::*;
    use crate::runtime::driver::scalars;
    use crate::tools::submit::{driver_spec, publish_only, scale};

    fn build_spec(keys: &str) -> DriverSpec {
        let text = format!(
            "name = 'a'\nsource = {{ kind = 'files', path = '/in', columns = [{{ name = 'n' }}] }}\n\
             sink = {{ kind = 'webhook', url = 'http://u@h/', password_secret = 'hook' }}\n{keys}"
        );
        driver_spec(&Job::from_toml_str(&text).unwrap().with_base(Path::new("/")).unwrap()).unwrap()
    }

    fn build_previous() -> DriverSpec {
        let mut spec = build_spec("role = 'etl'\nuser = 'loader'\nsecrets = ['db']");
        spec.lease_ms = Some(60_000);
        spec.resources = scalars(2.0, 1024);
        spec.supervise.get_or_insert_default().set_policy(Policy::Never);
        spec
    }

    #[test]
    fn a_user_a_secret_or_a_setting_is_not_dropped() {
        let mut stopped = build_previous();
        publish_only(&mut stopped);
        publish_only(&mut stopped);

        for previous in [build_previous(), stopped] {
            let defaults =
                SubmitterDefaults { role: Some("other".to_owned()), user: Some("other".to_owned()) };
            let mut spec = build_spec("");
            let warnings = merge(&mut spec, &previous, &[], defaults, PreviousSettings::Keep).unwrap();
            assert_eq!(spec, build_previous());
            assert_eq!(warnings.len(), 3, "{warnings:?}");
        }
    }

    fn update(keys: &str, previous: &DriverSpec, settings: PreviousSettings) -> DriverSpec {
        let mut spec = build_spec(keys);
        merge(&mut spec, previous, &[], SubmitterDefaults::default(), settings).unwrap();
        spec
    }

    #[test]
    fn a_job_of_an_earlier_release_keeps_its_executors_until_its_settings_are_reset() {
        let mut released = build_spec("");
        sizing::make_fixed(&mut released);
        assert_eq!((&released.resources, released.labels.len()), (&scalars(0.5, 128), 1));
        assert!(!is_elastic(&released));

        assert_eq!(update("", &released, PreviousSettings::Keep), released);
        assert_eq!(update("", &released, PreviousSettings::Reset), build_spec(""));
    }

    #[test]
    fn the_default_size_of_a_driver_follows_its_job_file() {
        let elastic = build_spec("");
        let mut scaled = elastic.clone();
        scale(&mut scaled, 2).unwrap();
        assert!(is_elastic(&elastic) && !is_elastic(&scaled));

        let fixed = "executors.count = 3";
        for previous in [elastic, scaled, build_spec(fixed)] {
            for keys in ["", fixed] {
                assert_eq!(update(keys, &previous, PreviousSettings::Keep), build_spec(keys), "{keys}");
            }
        }
    }

    #[test]
    fn chosen_resources_are_kept_even_if_they_equal_the_fixed_default() {
        let mut chosen = build_spec("");
        chosen.resources = scalars(0.5, 128);
        chosen.labels.retain(|label| label.key() != tepui_proto::driver_limits::KEY);
        assert_eq!(update("", &chosen, PreviousSettings::Keep), chosen);
    }

    #[test]
    fn a_deleted_secret_is_not_kept() {
        let mut spec = build_spec("");
        let defaults = SubmitterDefaults::default();
        let warnings =
            merge(&mut spec, &build_previous(), &["db"], defaults, PreviousSettings::Keep).unwrap();
        assert_eq!(list_secrets(&spec), ["hook"]);
        assert_eq!(warnings.last().unwrap(), "a no longer gets the secret db");
    }

    #[test]
    fn what_is_dropped_on_request_gets_a_warning() {
        for (keys, settings, user, lease_ms) in [
            ("role = '*'\nuser = 'web'\nsecrets = []", PreviousSettings::Keep, Some("web"), 60_000),
            ("", PreviousSettings::Reset, None, 10_000),
        ] {
            let mut spec = build_spec(keys);
            let warnings =
                merge(&mut spec, &build_previous(), &[], SubmitterDefaults::default(), settings).unwrap();
            assert_eq!(
                (find_user(&spec), spec.lease_ms(), list_secrets(&spec)),
                (user, lease_ms, vec!["hook"])
            );
            assert!(
                warnings[0].contains("user loader") && warnings[1].ends_with("secret db"),
                "{warnings:?}"
            );
        }
    }
}
