//! Scenarios for the definition of a task: readiness, and uploads that outlast a submission.

use tepui_proto::artifact::ArtifactId;

use super::*;
use crate::spec::{FetchUri, HealthCheck, ReadinessCheck};

impl TestCluster {
    /// Reports the verdicts of the only task, and returns whether it is an endpoint afterwards.
    fn report_checks(&mut self, healthy: Option<bool>, connected: Option<bool>) -> bool {
        let tcp = Some(v1::check_status_info::Tcp { succeeded: connected });
        let status = v1::TaskStatus {
            task_id: self.tasks.values().next().unwrap().task_id.clone(),
            state: Some(TaskState::TaskRunning as i32),
            healthy,
            check_status: Some(v1::CheckStatusInfo { tcp, ..Default::default() }),
            ..Default::default()
        };
        self.input(Input::Update(Box::new(status)));
        self.advance(500);
        !self.status("db").endpoints.is_empty()
    }

    fn list_stored_uploads(&self) -> Vec<&'static str> {
        let stored = Vec::from_iter(self.registers.iter().filter(|(key, _)| key.starts_with("job.db.spec.")));
        let is_stored = |content: &&str| {
            // The masters search the registers for this form.
            let quoted = format!("\"{}\"", build_upload(content).uri);
            stored.iter().any(|(_, value)| String::from_utf8_lossy(value).contains(&quoted))
        };
        ["a1", "a2", "b1"].into_iter().filter(is_stored).collect()
    }
}

/// The first letter of the content is the file's name.
fn build_upload(content: &str) -> FetchUri {
    let uri = ArtifactId::from_content(content.as_bytes()).to_uri(&content[..1], false);
    FetchUri {
        uri: uri.value().to_owned(),
        extract: false,
        executable: false,
        cache: true,
        output_file: uri.output_file,
    }
}

#[test]
fn an_instance_is_listed_only_while_both_checks_pass_and_readiness_stops_nothing() {
    let mut spec = job("db", JobKind::Service, 1, 1.0);
    spec.task.ports.push("sql".to_owned());
    spec.task.health = Some(HealthCheck::default());
    spec.task.readiness = Some(ReadinessCheck::default());
    let mut cluster = TestCluster::new(1, 2);
    cluster.run(&spec);
    cluster.advance(1_000);
    let tasks = cluster.tasks.clone();
    assert!(cluster.status("db").endpoints.is_empty());

    assert!(!cluster.report_checks(Some(true), None));
    assert!(!cluster.report_checks(None, Some(true)));
    assert!(cluster.report_checks(Some(true), Some(true)));
    cluster.restart();
    cluster.advance(3_000);
    assert_eq!(cluster.status("db").endpoints.len(), 1, "an update without verdicts changes nothing");

    assert!(!cluster.report_checks(Some(true), Some(false)));
    cluster.advance(60_000);
    assert!(cluster.report_checks(Some(true), Some(true)));
    assert_eq!(cluster.tasks, tasks);
}

#[test]
fn uploads_are_kept_until_they_are_replaced_and_no_version_needs_them() {
    let mut cluster = TestCluster::new(1, 4);
    let mut submit = |contents: &[&str], clear_uploads| {
        let mut spec = JobSpec { clear_uploads, ..job("db", JobKind::Service, 1, 1.0) };
        spec.task.uploads = contents.iter().copied().map(build_upload).collect();
        cluster.run(&spec);
        cluster.advance(10_000);

        let task = cluster.tasks.values().next().unwrap();
        let fetched = task.command.as_ref().unwrap().uris.len();
        (cluster.running()[0].to_owned(), fetched, cluster.list_stored_uploads())
    };

    assert_eq!(submit(&["b1", "a1"], false), ("db.1.0".to_owned(), 2, vec!["a1", "b1"]));
    assert_eq!(submit(&[], false), ("db.1.0".to_owned(), 2, vec!["a1", "b1"]));
    assert_eq!(submit(&["a2"], false), ("db.2.0".to_owned(), 2, vec!["a1", "a2", "b1"]));
    assert_eq!(submit(&[], true), ("db.3.0".to_owned(), 0, vec!["a2", "b1"]));

    cluster.apply(Command::Stop { name: "db".to_owned(), purge: false });
    assert_eq!(cluster.list_stored_uploads(), ["a2", "b1"]);
    cluster.apply(Command::Stop { name: "db".to_owned(), purge: true });
    assert!(cluster.list_stored_uploads().is_empty());
}

#[test]
fn new_archives_replace_all_earlier_ones_and_keep_their_order() {
    let archive = |content| FetchUri { extract: true, ..build_upload(content) };
    let mut current = job("db", JobKind::Service, 1, 1.0);
    let mut next = current.clone();
    current.task.uploads = vec![archive("z"), build_upload("a")];
    next.task.uploads = vec![archive("y"), archive("x")];

    next.inherit_uploads(Some(&current));
    assert!(next.task.uploads == [archive("y"), archive("x"), build_upload("a")]);
}

#[test]
fn a_job_reports_its_uploads_and_its_new_keys_while_it_is_stored_and_its_names_until_it_stops() {
    let mut cluster = TestCluster::new(1, 4);
    let mut spec = job("db", JobKind::Service, 1, 1.0);
    cluster.run(&spec);
    cluster.advance(10_000);
    assert!(cluster.status("db").summary.needs.is_empty());

    spec.task.uploads = vec![build_upload("a1")];
    cluster.run(&spec);
    spec.task.uploads.clear();
    spec.task.env.insert("PEER".to_owned(), "0.db.any.tepui:1".to_owned());
    cluster.run(&spec);
    let status = cluster.status("db");
    assert_eq!(status.uploads, [crate::UploadedFile { name: "a".to_owned(), uri: build_upload("a1").uri }]);
    assert!(status.summary.needs.names.is_some());

    cluster.apply(Command::Stop { name: "db".to_owned(), purge: false });
    let needs = cluster.status("db").summary.needs;
    assert_eq!((needs.new_keys, needs.names), (vec!["uploaded files".to_owned()], None));
}

#[test]
fn only_variables_and_host_names_count_as_a_use_of_names() {
    for text in ["${TEPUI_TASK_DNS}", "a.b.tepui", "http://a.b.tepui:80/", "a.${ROLE}.tepui. x"] {
        assert!(crate::spec::mentions_names(text), "{text}");
    }
    for text in ["tepui run", "~/.tepui/config", "org.tepui.Main", "a.tepui-old", "é.tepui", "$TEPUI_DNS"] {
        assert!(!crate::spec::mentions_names(text), "{text}");
    }
}
