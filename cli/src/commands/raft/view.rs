//! All masters in one picture: what each says of itself beside what the leading one says of it.
//!
//! Owns how the answers are put together, for people and for programs. Asks nobody.

use std::collections::BTreeSet;

use serde::Serialize;
use tepui_sdk::tepui::operator::RaftMember;
use tepui_sdk::tepui::operator::response::GetRaft;

use super::status::Report;
use crate::output::Table;

/// What is shown of the whole cluster.
#[derive(Serialize)]
pub(super) struct View {
    /// Number of the master that leads by its own word.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<u64>,
    /// Whether one leads and hears from most voters: without that nothing is decided.
    majority: bool,
    /// Whether a change of members is half done.
    changing: bool,
    masters: Vec<Row>,
}

/// One master.
#[derive(Default, Serialize)]
struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    node_id: Option<u64>,
    /// Where it was asked, or is said to be.
    address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_address: Option<String>,
    /// `voter` or `learner`; absent for one that is no member.
    #[serde(skip_serializing_if = "Option::is_none")]
    vote: Option<&'static str>,
    /// Milliseconds since the leader last heard from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    heard_ms_ago: Option<u64>,
    /// Whether the leader misses it.
    silent: bool,
    /// How far the leader knows it to have the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    matched_index: Option<u64>,
    /// What it says itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<GetRaft>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl View {
    /// Puts the answers together.
    pub(super) fn of(reports: Vec<Report>) -> View {
        let leads = |status: &&GetRaft| status.leader.is_some() && status.leader == status.node_id;
        let all = || reports.iter().filter_map(|report| report.status.as_ref());
        let leader = all().filter(leads).max_by_key(|status| status.term()).cloned();
        // Without a leader the one that has the most knows best who belongs to them.
        let best = leader.clone().or_else(|| all().max_by_key(|status| status.last_log_index()).cloned());
        let best = best.unwrap_or_default();
        let member_of = |report: &Report| {
            let own = report.status.as_ref().map(|status| status.node_id());
            let here = |member: &&RaftMember| match own {
                Some(own) => member.node_id() == own,
                None => member.api_addr() == report.asked,
            };
            best.members.iter().find(here)
        };
        let mut masters: Vec<Row> = reports
            .iter()
            .map(|report| {
                let row = member_of(report).map(|member| told(member, leader.as_ref())).unwrap_or_default();
                let own = report.status.as_ref().map(|status| status.node_id());
                Row {
                    node_id: row.node_id.or(own),
                    address: report.asked.clone(),
                    status: report.status.clone(),
                    error: report.error.clone(),
                    ..row
                }
            })
            .collect();
        let shown: BTreeSet<u64> = masters.iter().filter_map(|row| row.node_id).collect();
        let others = best.members.iter().filter(|member| !shown.contains(&member.node_id()));
        masters.extend(others.map(|member| told(member, leader.as_ref())));
        masters.sort_by_key(|row| row.node_id.unwrap_or(u64::MAX));
        let changing = best.changing();
        let voters = || masters.iter().filter(|row| row.vote == Some("voter"));
        let majority = leader.is_some() && 2 * voters().filter(|row| row.silent).count() < voters().count();
        View { leader: leader.map(|status| status.node_id()), majority, changing, masters }
    }

    /// The picture for people.
    pub(super) fn text(&self) -> String {
        let headings = [
            "NODE",
            "MASTER",
            "PEER",
            "ROLE",
            "VOTE",
            "TERM",
            "EPOCH",
            "LAST",
            "COMMITTED",
            "APPLIED",
            "SNAPSHOT",
            "LEVEL",
            "HEARD",
            "NOTE",
        ];
        let mut table = Table::new(headings, "no masters");
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        for row in &self.masters {
            let of = |pick: fn(&GetRaft) -> Option<u64>| match &row.status {
                Some(status) => number(pick(status)),
                None => String::new(),
            };
            let role = row.status.as_ref().map_or("silent".to_owned(), |status| status.role().to_lowercase());
            let level = row.status.as_ref();
            table.row([
                row.node_id.map_or_else(String::new, |id| id.to_string()),
                row.address.clone(),
                row.peer_address.clone().unwrap_or_default(),
                role,
                row.vote.unwrap_or("-").to_owned(),
                of(|status| status.term),
                of(|status| status.epoch),
                of(|status| status.last_log_index),
                of(|status| status.committed_index),
                of(|status| status.applied_index),
                of(|status| status.snapshot_index),
                level.map_or_else(String::new, |status| {
                    format!("{} of {}", status.cluster_feature_level(), status.feature_level())
                }),
                self.heard(row),
                row.note(),
            ]);
        }
        let state = match (self.leader, self.changing) {
            (Some(_), _) if !self.majority => {
                "NO MAJORITY: the leader misses too many voters, and nothing can be decided"
            }
            (_, true) => {
                "a change of masters is half done: the old and the new majority are needed until it is finished"
            }
            (Some(_), false) => "no change of masters is under way",
            (None, false) => "no master leads",
        };
        format!("{}{state}\n", table.render())
    }

    fn heard(&self, row: &Row) -> String {
        match (self.leader, row.heard_ms_ago) {
            (Some(leader), _) if row.node_id == Some(leader) => "-".to_owned(),
            (_, Some(ago)) if ago < 10_000 => format!("{ago} ms ago"),
            (_, Some(ago)) => format!("{} s ago", ago / 1_000),
            (Some(_), None) if row.vote.is_some() => "never".to_owned(),
            (_, None) => "-".to_owned(),
        }
    }
}

impl Row {
    fn note(&self) -> String {
        let unanswered = self.status.is_none();
        let missed = (self.silent && !unanswered).then(|| "the leader misses it".to_owned());
        let log =
            self.matched_index.filter(|_| unanswered).map(|at| format!("has the log at least up to {at}"));
        let stranger = self.vote.is_none().then(|| "no member".to_owned());
        let notes: Vec<String> = [stranger, missed, log, self.error.clone()].into_iter().flatten().collect();
        notes.join("; ")
    }
}

/// What is known of a member without its own word.
fn told(member: &RaftMember, leader: Option<&GetRaft>) -> Row {
    Row {
        node_id: member.node_id,
        address: member.api_addr().to_owned(),
        peer_address: member.peer_addr.clone(),
        vote: Some(if member.voter() { "voter" } else { "learner" }),
        // Only the leader's figures are of the present.
        heard_ms_ago: leader.and(member.heard_ms_ago),
        silent: leader.is_some() && member.silent(),
        matched_index: leader.and(member.matched_index),
        ..Row::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, voter: bool, heard: Option<u64>) -> RaftMember {
        RaftMember {
            node_id: Some(id),
            peer_addr: Some(format!("h{id}:5060")),
            api_addr: Some(format!("h{id}:5050")),
            voter: Some(voter),
            matched_index: Some(40 + id),
            silent: heard.is_none_or(|ago| ago > 1_000).then_some(true),
            heard_ms_ago: heard,
            ..RaftMember::default()
        }
    }

    fn says(id: u64, role: &str, members: &[RaftMember]) -> Report {
        let status = GetRaft {
            node_id: Some(id),
            role: Some(role.to_owned()),
            term: Some(3),
            leader: Some(1),
            last_log_index: Some(50),
            applied_index: Some(49),
            members: members.to_vec(),
            ..GetRaft::default()
        };
        Report { asked: format!("h{id}:5050"), status: Some(status), error: None }
    }

    #[test]
    fn each_member_has_a_line_with_what_it_and_the_leader_say() {
        let leaders = [
            RaftMember { silent: None, ..member(1, true, None) },
            member(2, true, Some(12)),
            member(3, true, Some(61_000)),
            member(4, false, None),
        ];
        let stale = [member(1, true, None), member(9, true, None)];
        let dead = Report { asked: "h3:5050".to_owned(), status: None, error: Some("refused".to_owned()) };
        let gone = Report { asked: "old:5050".to_owned(), status: None, error: Some("refused".to_owned()) };
        let view = View::of(vec![gone, dead, says(2, "follower", &stale), says(1, "leader", &leaders)]);
        assert_eq!((view.leader, view.changing), (Some(1), false));
        let ids: Vec<_> = view.masters.iter().map(|row| row.node_id).collect();
        assert_eq!(ids, [Some(1), Some(2), Some(3), Some(4), None]);
        let text = view.text();
        let lines: Vec<&str> = text.lines().collect();
        let has = |line: usize, words: &[&str]| {
            assert!(words.iter().all(|word| lines[line].contains(word)), "{words:?} in\n{text}");
        };
        has(1, &["h1:5050", "h1:5060", "leader", "voter", "49"]);
        has(2, &["h2:5050", "follower", "voter", "12 ms ago"]);
        has(3, &["h3:5050", "silent", "voter", "61 s ago", "has the log at least up to 43", "refused"]);
        has(4, &["h4:5050", "silent", "learner", "never"]);
        has(5, &["old:5050", "no member", "refused"]);
        has(6, &["no change of masters is under way"]);
    }

    #[test]
    fn a_change_that_is_half_done_and_the_lack_of_a_leader_are_told() {
        let members = [member(1, true, None), member(2, true, None)];
        let mut report = says(2, "follower", &members);
        let text = |report: &Report| {
            let copy = Report { asked: report.asked.clone(), status: report.status.clone(), error: None };
            View::of(vec![copy]).text()
        };
        assert!(text(&report).ends_with("no master leads\n"), "{}", text(&report));
        if let Some(status) = &mut report.status {
            status.changing = Some(true);
        }
        assert!(text(&report).contains("half done"), "{}", text(&report));
    }

    #[test]
    fn a_leader_without_a_majority_does_not_look_well() {
        let own = RaftMember { silent: None, ..member(1, true, None) };
        let members =
            [own, member(2, true, Some(2_000)), member(3, true, Some(61_000)), member(4, false, Some(1))];
        let view = View::of(vec![says(1, "leader", &members)]);
        assert_eq!(serde_json::to_value(&view).unwrap()["majority"], false);
        let text = view.text();
        assert!(text.lines().last().unwrap().starts_with("NO MAJORITY"), "{text}");
    }
}
