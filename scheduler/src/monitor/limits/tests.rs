//! Tests of the thresholds of bounds and expiries.

use std::sync::Arc;

use tepui_proto::tepui::operator::{DriverSpec, DriverState};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{
    AuthorityRecord, DriverRecord, RegisterKey, RegisterRecord, SecurityState, TokenKind, TokenRecord,
};
use tepui_tls::{CA_LIFETIME, Ca};

use super::expiries::{CertificateValidities, DAY_MS, Validity, list_expiries};
use super::usage::{Usage, measure_registry};
use super::{LimitReport, LimitWatcher, bounds};
use crate::monitor::object::Subject;
use crate::monitor::tests::inputs;

fn list_problems(report: &LimitReport, now_ms: u64) -> Vec<String> {
    LimitWatcher::default().judge(report, now_ms).iter().map(|problem| problem.what.clone()).collect()
}

#[test]
fn the_problem_of_a_bound_opens_early_and_does_not_flap() {
    let mut watcher = LimitWatcher::default();
    for (used, problems) in [(74, 0), (75, 1), (70, 1), (120, 1), (69, 0), (74, 0)] {
        let usage = Usage::new(bounds::HOSTS, &Subject::cluster(), used, 100);
        assert_eq!(watcher.judge(&LimitReport::new(vec![usage], Vec::new()), 0).len(), problems, "{used}");
    }
}

#[test]
fn history_counts_against_no_bound() {
    let full = [
        "The cluster is near its limit on drivers that are active or can resume",
        "Stream 0 is near its limit on input files",
    ];
    for (state, expected) in [(DriverState::DriverRunning, &full[..]), (DriverState::DriverFinished, &[])] {
        let mut registry = Registry::default();
        for name in (0..800).map(|number| number.to_string()) {
            let spec = Some(DriverSpec { name: Some(name.clone()), ..Default::default() });
            let driver = DriverRecord { spec, state: state as i32, ..Default::default() };
            registry.drivers.insert(name.into(), Arc::new(driver));
        }
        let register = RegisterRecord { value: r#"{"source_files":900000}"#.into(), ..Default::default() };
        registry
            .registers
            .insert(RegisterKey { scope: "0".into(), key: "stream".into() }, Arc::new(register));

        let report = LimitReport::new(measure_registry(inputs(&registry, 0)), Vec::new());
        assert_eq!(list_problems(&report, 0), expected);

        let mut metrics = String::new();
        report.write_metrics(&mut metrics, &|_| true);
        assert!(metrics.lines().count() < 100, "{metrics}");
    }
}

#[test]
fn a_ca_and_a_certificate_are_reported_before_and_after_their_expiry() {
    let ca = Ca::generate(10 * DAY_MS / 1000, CA_LIFETIME).unwrap();
    let mut state = SecurityState::default();
    let authority = AuthorityRecord { certificate: ca.certificate().to_owned(), ..Default::default() };
    Arc::make_mut(&mut state.settings).authorities.push(authority);
    let validity = Validity { start_ms: 3600 * DAY_MS, end_ms: 3690 * DAY_MS };
    let report = LimitReport::new(Vec::new(), list_expiries(&state, &[(2, validity)].into()));

    assert!(list_problems(&report, 3470 * DAY_MS).is_empty());
    assert_eq!(list_problems(&report, 3490 * DAY_MS), ["The cluster's CA expires soon"]);
    assert_eq!(
        list_problems(&report, 3670 * DAY_MS),
        ["The cluster's CA has expired", "The --tls-cert of master 2 expires soon"]
    );
}

#[test]
fn a_token_is_reported_unless_it_is_short_lived_or_has_a_successor() {
    let mut state = SecurityState::default();
    for (id, user, created_day, last_day) in [
        ("older", "ana", 0, 0),
        ("due", "ana", 1, 100),
        ("replaced", "bob", 1, 100),
        ("successor", "bob", 80, 200),
        ("short", "eve", 88, 89),
    ] {
        let token = TokenRecord {
            id: id.to_owned(),
            kind: TokenKind::User as i32,
            user: user.to_owned(),
            created_ms: created_day * DAY_MS,
            expires_ms: last_day * DAY_MS,
            ..Default::default()
        };
        state.tokens.insert(id.into(), Arc::new(token));
    }

    let report = LimitReport::new(Vec::new(), list_expiries(&state, &CertificateValidities::new()));
    assert_eq!(list_problems(&report, 90 * DAY_MS), ["Token due of user ana expires soon"]);
}
