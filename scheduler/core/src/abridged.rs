//! Abridged `ExecutorInfo`: a compact form for executors too large to store in full, and the equality check between two
//! executors.

use prost::Message;
use tepui_proto::resources::Resources;
use tepui_proto::v1::ExecutorInfo;

use crate::conversion::upgrade_format;
use crate::digest::sha256;

/// Length of a SHA-256 digest.
const DIGEST_BYTES: usize = 32;
/// Maximum length of a stored `name` or `source`, in bytes.
const MAX_TEXT_BYTES: usize = 1024;

/// Replaces long `data` with its digest, since it may be as large as all other fields together, and drops display-only
/// fields that are too long. Converts reservations to the stack format. Idempotent.
pub(crate) fn abridge(executor: &mut ExecutorInfo) {
    // Short data is no larger than its digest. This also leaves an existing digest unchanged.
    if let Some(data) = &mut executor.data
        && data.len() > DIGEST_BYTES
    {
        *data = sha256(data);
    }

    for resource in &mut executor.resources {
        upgrade_format(resource);
    }
    for text in [&mut executor.name, &mut executor.source] {
        *text = text.take().filter(|text| text.len() <= MAX_TEXT_BYTES);
    }
}

/// By-value variant of `abridge`.
pub(crate) fn abridged(mut executor: ExecutorInfo) -> ExecutorInfo {
    abridge(&mut executor);
    executor
}

/// Returns whether both describe the same executor. `known` may be abridged or, as in agent reports, lack its `data`.
///
/// As in Mesos, the order of resources, URIs and environment variables is ignored, and so are labels and the shutdown
/// grace period.
pub(crate) fn is_same_executor(known: &ExecutorInfo, given: &ExecutorInfo) -> bool {
    if known == given {
        return true;
    }

    let known = &normalize(known.clone());
    let given = &normalize(given.clone());
    let mut abridged = given.clone();
    abridge(&mut abridged);

    if known.data.is_none() {
        abridged.data = None;
        let without_data = ExecutorInfo { data: None, ..given.clone() };
        return *known == abridged || *known == without_data;
    }
    *known == abridged
}

/// Normalizes an executor for comparison: clears the ignored fields and sorts the unordered lists.
fn normalize(mut executor: ExecutorInfo) -> ExecutorInfo {
    executor.labels = None;
    executor.shutdown_grace_period = None;

    if let Ok(resources) = Resources::from_proto(&executor.resources) {
        executor.resources = resources.to_proto();
    }
    if let Some(command) = &mut executor.command {
        command.uris.sort_by_cached_key(Message::encode_to_vec);
        if let Some(environment) = &mut command.environment {
            environment.variables.sort_by_cached_key(Message::encode_to_vec);
        }
    }
    executor
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tepui_proto::v1;

    use super::*;

    #[test]
    fn the_abridged_form_distinguishes_executors() {
        let executor = |data: &'static [u8], name: &str| ExecutorInfo {
            data: Some(Bytes::from_static(data)),
            name: Some(name.to_owned()),
            ..Default::default()
        };
        let given = executor(b"abc", "n");
        let mut stored = given.clone();
        abridge(&mut stored);
        assert!(is_same_executor(&given, &given) && is_same_executor(&stored, &given));
        assert!(!is_same_executor(&stored, &executor(b"abd", "n")));
        assert!(!is_same_executor(&stored, &executor(b"abc", "m")));
        let reported = ExecutorInfo { data: None, ..given.clone() };
        assert!(is_same_executor(&reported, &given));
        assert!(!is_same_executor(&reported, &executor(b"abc", "m")));
        let long = executor(b"abc", &"x".repeat(2000));
        let mut stored = long.clone();
        abridge(&mut stored);
        assert_eq!(stored.name, None);
        assert!(is_same_executor(&stored, &long));
    }

    #[test]
    fn order_is_ignored_except_in_arguments() {
        let variable = |name: &str| v1::environment::Variable {
            name: Some(name.to_owned()),
            value: Some("x".to_owned()),
            ..Default::default()
        };
        let uri = |value: &str| v1::command_info::Uri { value: Some(value.to_owned()), ..Default::default() };
        let executor = |names: [&str; 2], arguments: [&str; 2]| ExecutorInfo {
            command: Some(v1::CommandInfo {
                uris: names.map(uri).to_vec(),
                environment: Some(v1::Environment { variables: names.map(variable).to_vec() }),
                arguments: arguments.map(str::to_owned).to_vec(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let known = executor(["a", "b"], ["x", "y"]);
        assert!(is_same_executor(&known, &executor(["b", "a"], ["x", "y"])));
        assert!(!is_same_executor(&known, &executor(["a", "b"], ["y", "x"])));
        assert!(!is_same_executor(&known, &executor(["a", "c"], ["x", "y"])));
        let resources = |text: &str| Resources::parse(text).unwrap().to_proto();
        let with_resources = |list: Vec<v1::Resource>| ExecutorInfo { resources: list, ..known.clone() };
        let mut reversed = resources("cpus:1;mem:32");
        reversed.reverse();
        assert!(is_same_executor(&with_resources(resources("cpus:1;mem:32")), &with_resources(reversed)));
        assert!(!is_same_executor(
            &with_resources(resources("cpus:1;mem:32")),
            &with_resources(resources("cpus:1;mem:33"))
        ));
        let labeled = ExecutorInfo { labels: Some(v1::Labels::default()), ..known.clone() };
        assert!(is_same_executor(&known, &labeled));
    }
}
