//! Tests of the rules of notifications, with a registry and without a network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::StatusCode;
use tepui_proto::tepui::operator::{Attempt, DriverState};
use tepui_scheduler_core::registry::{
    DriverRecord, Envelope, MAX_NOTICES, Notice, NoticeState, WebhookFormat, WebhookRecord,
};
use tepui_scheduler_core::{Operation, Outcome, Registry};

use super::analysis::{Analysis, FindingStage, OMITTED, derive_id, is_restarting};
use super::delivery::DeliveryError;
use super::ledger::Ledger;
use super::links::{LinksById, NoticeLinks, format_page};
use super::outage_file::OutageFile;
use super::payload::render;
use super::worker::{Outbox, awaits_tail};
use crate::monitor::detect::{self, Inputs};
use crate::monitor::jobs::JobLists;
use crate::monitor::object::{Right, Subject, object_ref};
use crate::monitor::problem::{self, Cause, KINDS, Problem, ProblemKind};

fn plant(kind: &'static ProblemKind, subject: Subject) -> Problem {
    Problem::new(kind, subject, "is broken", Cause::new("<!channel> a & b\nc", "Fix it.", "tepui status"))
}

fn fail_job(name: &str, run: &str) -> Problem {
    let subject = Subject::job(&Registry::default(), &DriverRecord::default(), name);
    plant(problem::JOB_FAILED, subject).until_dismissed(run)
}

fn analyze(second: i64, problems: &[Problem]) -> Analysis {
    let uptime_ms = second * 1000;
    let empty =
        Analysis { uptime_ms, wall_ms: uptime_ms.cast_unsigned(), is_settled: true, ..Default::default() };
    Analysis {
        findings: problems.iter().map(|found| empty.describe(found, FindingStage::Open)).collect(),
        ..empty
    }
}

#[derive(Default)]
struct Leader {
    registry: Registry,
    ledger: Ledger,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self::default();
        leader.apply(Operation::SetWebhook(WebhookRecord {
            name: "w".into(),
            url: vec![1],
            ..Default::default()
        }));
        leader
    }

    fn apply(&mut self, operation: Operation) {
        let envelope = Envelope { operation: Some(operation), ..Default::default() };
        assert_eq!(self.registry.apply(&envelope).0, Outcome::Done);
    }

    fn store(&mut self) {
        if let Some(update) = self.ledger.plan_update(&self.registry.webhooks["w"]) {
            self.apply(Operation::UpdateWebhook(update));
        }
    }

    fn fail_over(&mut self) {
        self.ledger = Ledger::inherit(&self.registry.webhooks["w"].notices);
    }

    /// Returns the pending notices.
    fn observe(&mut self, analysis: &Analysis) -> Vec<Notice> {
        self.ledger.observe(&self.registry.webhooks["w"], analysis);
        self.store();
        self.ledger.notices().filter(|notice| !notice.is_delivered).cloned().collect()
    }

    fn deliver(&mut self, analysis: &Analysis) -> Vec<NoticeState> {
        let pending = self.observe(analysis);
        self.ledger.confirm(&pending);
        self.store();
        pending.iter().map(Notice::state).collect()
    }
}

#[test]
fn the_id_of_a_problem_is_stable() {
    assert_eq!(derive_id(problem::JOB_FAILED, "d/nightly"), "250b26d08ca6cf02d2984346");
}

#[test]
fn a_new_leader_takes_time_to_find_a_condition_again() {
    for (kind, seconds) in [(problem::MASTER_DISK, 60), (problem::TASK_CRASH_LOOP, 600)] {
        let mut leader = Leader::new();
        let problems = [plant(kind, Subject::master(1))];
        assert_eq!(leader.deliver(&analyze(0, &problems)), [NoticeState::Firing]);

        leader.fail_over();
        assert!(leader.deliver(&analyze(1, &[])).is_empty());
        let mut delayed = analyze(999, &problems);
        delayed.findings[0].stage = FindingStage::Delayed;
        for analysis in [delayed, analyze(1000, &[]), analyze(999 + seconds, &[])] {
            assert!(leader.deliver(&analysis).is_empty());
        }
        assert_eq!(leader.deliver(&analyze(1000 + seconds, &[])), [NoticeState::Resolved]);
    }
}

#[tokio::test]
async fn a_restarted_master_ends_the_outage_that_it_has_posted() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Leader::new();
    master.deliver(&analyze(0, &[plant(problem::NO_LEADER, Subject::master(1))]));
    let notice = master.ledger.notices().next().cloned();
    OutageFile::new(dir.path(), "w").save(notice).await;

    let mut file = OutageFile::new(dir.path(), "w");
    master.ledger = Ledger::inherit(file.load().await);
    assert!(master.deliver(&analyze(1, &[])).is_empty());
    assert_eq!(master.deliver(&analyze(61, &[])), [NoticeState::Resolved]);

    file.save(None).await;
    assert!(file.load().await.is_empty());
}

#[tokio::test]
async fn a_stored_outage_notice_opens_whole() {
    let dir = tempfile::tempdir().unwrap();
    let stored = include_bytes!("../../../../tests/fixtures/outage-notice-1/outage-ops.notice");
    std::fs::write(dir.path().join("outage-ops.notice"), stored).unwrap();

    let outage = plant(problem::NO_LEADER, Subject::master(1));
    let expected = Notice {
        id: derive_id(problem::NO_LEADER, &outage.key),
        is_delivered: true,
        changed_ms: 1_700_000_030_000,
        since_ms: 1_700_000_000_000,
        cluster: "production".into(),
        kind: "no_leader".into(),
        severity: "critical".into(),
        object_kind: "master".into(),
        object_id: "1".into(),
        object_name: "1".into(),
        what: "Master 1 has no leader".into(),
        why: "It reaches no majority.".into(),
        remedy: "Start the other masters.".into(),
        command: "tepui status".into(),
        ..Notice::default()
    };
    assert_eq!(OutageFile::new(dir.path(), "ops").load().await, [expected]);
}

#[test]
fn a_new_leader_keeps_the_failures_of_a_killed_driver_until_it_is_removed() {
    let find_problems = |registry: &Registry| {
        detect::find_problems(Inputs { registry, local: None, jobs: &JobLists::new(), now_ms: 0 })
    };
    let mut leader = Leader::new();
    leader.deliver(&analyze(0, &[fail_job("a", "1")]));

    let driver = DriverRecord { state: DriverState::DriverKilled.into(), ..Default::default() };
    leader.registry.drivers.insert("".into(), Arc::new(driver));
    leader.fail_over();
    for second in [1, 1_000] {
        let problems = find_problems(&leader.registry);
        assert!(leader.deliver(&analyze(second, &problems)).is_empty());
        assert_eq!(problems[0].failure_id, fail_job("a", "1").failure_id, "it can still be dismissed");
    }

    leader.registry.drivers.clear();
    assert!(find_problems(&leader.registry).is_empty());
}

#[test]
fn a_further_failure_and_a_dismissal_are_reported() {
    let mut leader = Leader::new();
    for (second, run, count) in [(0, "1", 1), (10, "2", 0), (300, "2", 1), (900, "2", 0)] {
        assert_eq!(leader.deliver(&analyze(second, &[fail_job("a", run)])), vec![NoticeState::Firing; count]);
    }

    let mut dismissed = analyze(901, &[fail_job("a", "2")]);
    dismissed.findings[0].stage = FindingStage::Dismissed;
    assert_eq!(leader.deliver(&dismissed), [NoticeState::Dismissed]);
    assert!(leader.deliver(&dismissed).is_empty());
}

#[test]
fn a_problem_that_turns_into_another_is_not_resolved() {
    let mut leader = Leader::new();
    leader.deliver(&analyze(0, &[plant(problem::MASTER_DISK, Subject::master(1))]));

    let worse = [plant(problem::MASTER_DOWN, Subject::master(1))];
    assert_eq!(leader.deliver(&analyze(1, &worse)), [NoticeState::Firing]);
    assert_eq!(leader.deliver(&analyze(6, &worse)), [NoticeState::Superseded]);
}

#[test]
fn a_successor_may_be_ignored_or_have_another_object() {
    let driver = Subject::driver(&Registry::default(), &DriverRecord::default());
    let agent = Subject::public(object_ref("agent", "a"));
    let cases = [
        (fail_job("a", "1"), plant(problem::DRIVER_FAILED, driver)),
        (plant(problem::AGENT_UNREACHABLE, Subject::cluster()), plant(problem::AGENT_DISCONNECTED, agent)),
    ];

    for (first, second) in cases {
        let webhook =
            WebhookRecord { ignored_kinds: vec![second.kind.name.to_owned()], ..Default::default() };
        let later = [second];
        let mut ledger = Ledger::default();
        for analysis in [analyze(0, &[first]), analyze(1, &later), analyze(6, &later)] {
            ledger.observe(&webhook, &analysis);
        }
        assert_eq!(Vec::from_iter(ledger.notices().map(Notice::state)), [NoticeState::Superseded]);
    }
}

#[test]
fn the_restart_of_a_driver_does_not_end_its_stall() {
    let attempts = [0, 100_000].map(|ms| Attempt { started_at_ms: Some(ms), ..Default::default() });
    let mut driver = DriverRecord { attempts: attempts.into(), ..Default::default() };
    let stall = plant(problem::STREAM_STALLED, Subject::driver(&Registry::default(), &driver));
    let mut leader = Leader::new();
    leader.deliver(&analyze(0, &[stall]));

    for second in 1..=165 {
        driver.set_state(if second < 100 { DriverState::DriverBackoff } else { DriverState::DriverRunning });
        let mut analysis = analyze(second, &[]);
        if is_restarting(&driver, analysis.wall_ms) {
            analysis.restarting_drivers.insert(driver.name().to_owned());
        }
        assert_eq!(leader.deliver(&analysis).pop(), (second == 165).then_some(NoticeState::Resolved));
    }
}

#[test]
fn a_roles_webhook_gets_only_that_role_and_its_descendants() {
    let of_role = |role: &str| plant(problem::LIMIT_NEAR, Subject::role(role, Right::Quotas));
    let mut problems = Vec::from(["etl", "etl/night", "etl2", "*"].map(of_role));
    problems.push(plant(problem::MASTER_DOWN, Subject::master(1)));
    problems.push(plant(problem::GUARANTEE_UNMET, Subject::role("etl", Right::Quotas)));

    let ignored_kinds = vec!["guarantee_unmet".to_owned()];
    let mut ledger = Ledger::default();
    ledger.observe(
        &WebhookRecord { role: Some("etl".into()), ignored_kinds, ..Default::default() },
        &analyze(0, &problems),
    );

    let mut roles: Vec<_> = ledger.notices().map(Notice::role).collect();
    roles.sort_unstable();
    assert_eq!(roles, ["etl", "etl/night"]);
}

#[test]
fn a_flood_is_bounded_and_leaves_room_for_critical_problems() {
    let flood = KINDS.iter().rev().flat_map(|&kind| (0..60).map(move |id| plant(kind, Subject::master(id))));
    let pending = Leader::new().observe(&analyze(0, &Vec::from_iter(flood)));

    assert_eq!(pending.len(), MAX_NOTICES);
    assert!(pending.iter().any(|notice| notice.kind == OMITTED.name));
    assert!(pending.iter().any(|notice| notice.severity == "critical"));
}

#[test]
fn the_receiver_learns_the_truth_through_failovers_and_outages() {
    for seed in 0..tepui_testkit::scale(10, 500) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut leader = Leader::new();
        let spells: Vec<std::ops::Range<i64>> =
            (0..6).map(|_| rng.random_range(0..80)..rng.random_range(80..160)).collect();
        let mut blind_until = 0;
        let mut seen = BTreeSet::new();
        let mut ended = BTreeSet::new();

        for second in 0..200_i64 {
            let has_faults = second < 160;
            if has_faults && rng.random_bool(0.05) {
                leader.fail_over();
                blind_until = second + rng.random_range(0..20_i64);
            }

            let failed = (0..spells.len()).filter(|job| spells[*job].contains(&second));
            let failed: Vec<_> = failed.map(|job| job.to_string()).collect();
            let mut analysis = analyze(second, &Vec::from_iter(failed.iter().map(|job| fail_job(job, "1"))));
            if second < blind_until {
                analysis.findings.clear();
                analysis.silent_drivers.insert(String::new());
            } else {
                seen.extend(failed.clone());
            }

            let pending = leader.observe(&analysis);
            if has_faults && rng.random_bool(0.95) {
                continue;
            }
            for notice in pending.iter().filter(|notice| notice.state() != NoticeState::Firing) {
                assert!(!failed.contains(&notice.object_id), "seed {seed}: a false end");
                ended.insert(notice.object_id.clone());
            }
            leader.ledger.confirm(&pending);
        }

        assert_eq!(ended, seen, "seed {seed}");
        assert!(leader.registry.webhooks["w"].notices.is_empty(), "seed {seed}");
    }
}

#[test]
fn retries_back_off_and_only_alerts_are_refreshed() {
    let mut outbox = Outbox::default();
    outbox.ledger.observe(&WebhookRecord::default(), &analyze(0, &[fail_job("a", "1")]));
    let mut now = Instant::now();
    let sent = outbox.list_due(WebhookFormat::Json, now);

    for (wanted, seconds) in [(None, 1), (None, 2), (Some(Duration::MAX), 600), (None, 60)] {
        let error = DeliveryError::Refused { status: StatusCode::TOO_MANY_REQUESTS, retry_after: wanted };
        outbox.record(&sent, Err(error), now);
        now += Duration::from_secs(seconds);
        assert!(outbox.list_due(WebhookFormat::Json, now - Duration::from_millis(1)).is_empty());
        assert_eq!(outbox.list_due(WebhookFormat::Json, now), sent);
    }

    outbox.record(&sent, Ok(()), now);
    assert!(outbox.list_due(WebhookFormat::Alertmanager, now).is_empty());
    now += Duration::from_mins(1);
    assert!(outbox.list_due(WebhookFormat::Json, now).is_empty());
    assert_eq!(outbox.list_due(WebhookFormat::Alertmanager, now).len(), 1);
}

#[test]
fn a_users_text_stays_text_in_slack() {
    let notices = Leader::new().observe(&analyze(0, &[plant(problem::MASTER_DOWN, Subject::master(1))]));
    let body = render(
        &WebhookRecord { format: WebhookFormat::Slack.into(), ..Default::default() },
        &notices,
        &LinksById::new(),
        0,
    );

    let expected =
        "[CRITICAL] Master 1 is broken (cluster )\n&lt;!channel&gt; a &amp; b\n  | c.\nFix it.\ntepui status";
    assert_eq!(body["text"], expected);
}

fn link(notice: &Notice, quote: &[&str]) -> LinksById {
    let urls = ["https://a/#/x?a&b", "https://b/#/x?a&b"].map(str::to_owned).to_vec();
    let quote = Some(quote.iter().map(|line| (*line).to_owned()).collect());
    LinksById::from([(notice.id.clone(), NoticeLinks { urls, quote })])
}

#[test]
fn each_format_has_the_links_and_the_quote() {
    let mut notices = Leader::new().observe(&analyze(0, &[fail_job("load", "1")]));
    let links = link(&notices[0], &["<!here>", "no table"]);
    let render_as = |format: WebhookFormat, notices: &[Notice]| {
        render(&WebhookRecord { format: format.into(), ..Default::default() }, notices, &links, 0)
    };

    let body = render_as(WebhookFormat::Json, &notices);
    assert_eq!(body["problems"][0]["url"], "https://a/#/x?a&b");
    assert_eq!(body["problems"][0]["other_urls"][0], "https://b/#/x?a&b");
    assert_eq!(body["problems"][0]["log"][1], "no table");

    let body = render_as(WebhookFormat::Alertmanager, &notices);
    assert_eq!(body[0]["generatorURL"], "https://a/#/x?a&b");
    assert_eq!(body[0]["annotations"]["log"], "<!here>\nno table");

    let footer = "\nhttps://a/#/x?a&amp;b\nIf that master is down: https://b/#/x?a&amp;b";
    let body = render_as(WebhookFormat::Slack, &notices);
    assert!(body["text"].as_str().unwrap().ends_with(&format!("  | &lt;!here&gt;\n  | no table{footer}")));

    notices[0].why = "<".repeat(1200);
    let body = render_as(WebhookFormat::Slack, &notices);
    let text = body["text"].as_str().unwrap();
    assert!(text.len() < 4000 && text.ends_with(footer));
}

#[test]
fn a_notice_waits_only_briefly_for_its_tail() {
    let notices = Leader::new().observe(&analyze(10, &[fail_job("load", "1")]));
    assert!(awaits_tail(&notices, &link(&notices[0], &[]), 12_999));
    assert!(!awaits_tail(&notices, &link(&notices[0], &[]), 13_000));
    assert!(!awaits_tail(&notices, &link(&notices[0], &["no table"]), 10_000));
    assert!(!awaits_tail(&notices, &LinksById::new(), 10_000));
}

#[test]
fn a_notice_without_a_log_links_to_its_object() {
    let task = Notice {
        object_kind: "task".into(),
        object_parent: Some("f-1".into()),
        object_id: "a b/c?.1".into(),
        ..Default::default()
    };
    assert_eq!(format_page(&task), "#/tasks/f-1/a%20b%2Fc%3F.1");
    assert_eq!(format_page(&Notice { object_kind: "master".into(), ..task }), "#/");
}
