//! Request bodies of notifications: Tepui's JSON, a Slack message, or alerts of Alertmanager's API v2.

use serde_json::{Value, json};
use tepui_proto::text::{escape_control, truncate};
use tepui_scheduler_core::registry::{Notice, NoticeState, WebhookFormat, WebhookRecord};
use tepui_std_ext::clock::MAX_SKEW_MS;

/// Maximum number of notices in a request, except to Alertmanager.
pub(super) const MAX_BATCH_NOTICES: usize = 10;
/// Slack truncates a message after 40,000 characters.
const MAX_SLACK_NOTICE_BYTES: usize = 3_900;

/// Alertmanager resolves a firing alert at `expires_ms`, unless it is sent again.
pub(super) fn render(webhook: &WebhookRecord, notices: &[Notice], expires_ms: u64) -> Value {
    match webhook.format() {
        WebhookFormat::Json => {
            json!({"version": 1, "webhook": webhook.name, "problems": Vec::from_iter(notices.iter().map(to_json))})
        }
        WebhookFormat::Slack => {
            let text = Vec::from_iter(notices.iter().map(to_slack_text)).join("\n\n");
            json!({"text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false})
        }
        WebhookFormat::Alertmanager => notices.iter().map(|notice| to_alert(notice, expires_ms)).collect(),
    }
}

fn get_status(notice: &Notice) -> &'static str {
    match notice.state() {
        NoticeState::Firing => "firing",
        NoticeState::Resolved => "resolved",
        NoticeState::Dismissed => "dismissed",
        NoticeState::Superseded => "superseded",
    }
}

fn to_json(notice: &Notice) -> Value {
    json!({
        "id": notice.id,
        "status": get_status(notice),
        "cluster": notice.cluster,
        "kind": notice.kind,
        "severity": notice.severity,
        "role": notice.role,
        "object": {
            "kind": notice.object_kind,
            "id": notice.object_id,
            "name": notice.object_name,
            "parent": notice.object_parent,
        },
        "since_ms": notice.since_ms,
        "changed_ms": notice.changed_ms,
        "what": notice.what,
        "why": notice.why,
        "remedy": notice.remedy,
        "command": notice.command,
    })
}

fn to_slack_text(notice: &Notice) -> String {
    let is_firing = notice.state() == NoticeState::Firing;
    let tag = if is_firing { notice.severity.as_str() } else { get_status(notice) };
    let role = notice.role.as_ref().map(|role| format!(", role {role}")).unwrap_or_default();
    let title = format!("[{}] {} (cluster {}{role})", tag.to_uppercase(), notice.what, notice.cluster);

    let mut lines = vec![&title];
    if is_firing {
        lines.extend([&notice.why, &notice.remedy, &notice.command]);
    }
    let text = Vec::from_iter(lines.into_iter().map(String::as_str).map(indent_later_lines)).join("\n");

    // Angle brackets would let a task's message mention a channel or disguise a link.
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    truncate(&escaped, MAX_SLACK_NOTICE_BYTES).into_owned()
}

/// Keeps the lines of a traceback. They are marked, so that none can pass for another notice.
fn indent_later_lines(text: &str) -> String {
    Vec::from_iter(text.lines().map(escape_control)).join("\n  | ")
}

fn to_alert(notice: &Notice, expires_ms: u64) -> Value {
    // Alertmanager ignores an earlier end that is in its future, and rejects one that precedes the start.
    let is_firing = notice.state() == NoticeState::Firing;
    let ends_ms = if is_firing { expires_ms } else { notice.changed_ms.saturating_sub(MAX_SKEW_MS) };

    json!({
        "labels": {
            "alertname": notice.kind,
            "severity": notice.severity,
            "cluster": notice.cluster,
            "role": notice.role(),
            "object_kind": notice.object_kind,
            "object": notice.object_name,
            "problem_id": notice.id,
        },
        "annotations": {
            "summary": notice.what,
            "description": notice.why,
            "remedy": notice.remedy,
            "command": notice.command,
        },
        "startsAt": to_rfc3339(notice.since_ms.min(ends_ms)),
        "endsAt": to_rfc3339(ends_ms),
    })
}

fn to_rfc3339(wall_ms: u64) -> String {
    jiff::Timestamp::from_millisecond(wall_ms.cast_signed()).unwrap_or_default().to_string()
}
