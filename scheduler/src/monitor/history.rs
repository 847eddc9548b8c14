//! The timeline of events and the history of capacity. Both are bounded, and are kept in one file across restarts.
//!
//! The file is not synced: after a crash its last seconds may be missing, and a corrupt one is replaced.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::{Deserialize, Serialize};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Object;
use tepui_std_ext::fs::{AtomicWrite, Durability};
use tepui_views::Page;
use tepui_views::cluster::{Capacity, EventPage, EventRow};

use super::object::{ObjectFilter, Right, Subject, abridge};
use super::problem::Severity;
use crate::view::amounts::Scalars;
use crate::view::counts;

const OBJECT_KINDS: [&str; 9] =
    ["cluster", "master", "agent", "framework", "role", "job", "driver", "stream", "task"];
/// Each kind of object has its own limit, so that failing tasks do not displace a failover.
pub(super) const MAX_EVENTS_PER_KIND: usize = 250;
/// Further events of one type in one analysis are only counted.
pub(super) const MAX_BURST_EVENTS: usize = 20;
pub(super) const MAX_RELATED_OBJECTS: usize = 5;
const SAMPLE_INTERVAL_MS: u64 = 30_000;
const MAX_SAMPLES: usize = 720;
const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Event {
    /// When it was recorded, in Unix microseconds, raised to be unique. It serves as a cursor on other masters too.
    id: u64,
    pub(super) at_ms: u64,
    pub(super) kind: String,
    severity: Severity,
    pub(super) subject: Subject,
    pub(super) message: String,
    pub(super) duration_ms: Option<u64>,
}

impl Event {
    pub(super) fn new(kind: &str, severity: Severity, mut subject: Subject, message: &str) -> Self {
        subject.related.truncate(MAX_RELATED_OBJECTS);
        subject.related.shrink_to_fit();
        Self {
            id: 0,
            at_ms: 0,
            kind: kind.to_owned(),
            severity,
            subject,
            message: abridge(message),
            duration_ms: None,
        }
    }

    /// `predicate` continues a sentence that starts with the subject.
    pub(super) fn about(kind: &str, severity: Severity, subject: Subject, predicate: &str) -> Self {
        let message = format!("{} {predicate}", subject.title());
        Self::new(kind, severity, subject, &message)
    }

    /// Sets the time from a record. Other events get the time at which they are recorded.
    pub(super) fn at(self, at_ms: u64) -> Self {
        Self { at_ms, ..self }
    }
}

/// Selects a page of the timeline.
#[derive(Clone, Copy, Default)]
pub(crate) struct EventQuery<'a> {
    pub(crate) object: ObjectFilter<'a>,
    /// The lowest severity.
    pub(crate) severity: Option<&'a str>,
    /// Words that the type or the message must contain.
    pub(crate) q: Option<&'a str>,
    /// The cursor of an earlier response.
    pub(crate) after: Option<&'a str>,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
}

/// Amounts are `cpus`, `mem`, `disk` and `gpus`.
#[derive(Serialize, Deserialize)]
struct CapacitySample {
    at_ms: u64,
    total: [f64; 4],
    allocated: [f64; 4],
    tasks: usize,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    pub(super) cluster_id: String,
    /// The log position and the leadership up to which events are recorded. A restart replays older entries.
    pub(super) applied_index: u64,
    pub(super) epoch: u64,
    /// Oldest first.
    pub(super) events: VecDeque<Event>,
    /// The highest ID of a dropped event.
    dropped_id: u64,
    samples: VecDeque<CapacitySample>,
    #[serde(skip)]
    pub(super) is_dirty: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum EventQueryError {
    #[error("'after' must be the cursor of an earlier response")]
    Cursor,
    #[error("'severity' must be info, warning or critical")]
    Severity,
    #[error("'kind' must be one of {}", OBJECT_KINDS.join(", "))]
    Kind,
}

impl History {
    pub(super) fn load(path: &Path) -> Self {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        read.and_then(|_| Ok(serde_json::from_slice(&bytes)?)).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "failed to read the timeline; starting a new one");
            }
            Self::default()
        })
    }

    pub(super) fn record(&mut self, mut events: Vec<Event>, now_ms: u64) {
        if events.is_empty() {
            return;
        }

        // Replace the excess of a burst by one event.
        let mut bursts: BTreeMap<(String, bool), usize> = BTreeMap::new();
        events.retain(|event| {
            let number = bursts.entry((event.kind.clone(), event.subject.is_public())).or_default();
            *number += 1;
            *number <= MAX_BURST_EVENTS
        });
        for ((kind, is_public), number) in bursts.into_iter().filter(|(_, number)| *number > MAX_BURST_EVENTS)
        {
            let subject = if is_public {
                Subject::cluster()
            } else {
                Subject::cluster().requiring(Right::All, Object::ANY)
            };
            let message =
                format!("At least {} more events of type {kind} are not listed", number - MAX_BURST_EVENTS);
            events.push(Event::new("events_omitted", Severity::Info, subject, &message));
        }

        for event in &mut events {
            if !(1..now_ms).contains(&event.at_ms) {
                event.at_ms = now_ms;
            }
        }
        events.sort_by_key(|event| event.at_ms);
        for event in events {
            self.events.push_back(Event { id: self.last_id().saturating_add(1).max(now_ms * 1000), ..event });
        }

        // Keep the newest events of each kind of object.
        let mut kept: BTreeMap<&str, usize> = BTreeMap::new();
        let mut is_kept = Vec::new();
        for event in self.events.iter().rev() {
            let number = kept.entry(&event.subject.object.kind).or_default();
            *number += 1;
            is_kept.push(*number <= MAX_EVENTS_PER_KIND);
            if *number > MAX_EVENTS_PER_KIND {
                self.dropped_id = self.dropped_id.max(event.id);
            }
        }
        self.events.retain(|_| is_kept.pop() == Some(true));
        self.is_dirty = true;
    }

    fn last_id(&self) -> u64 {
        self.events.back().map_or(0, |event| event.id)
    }

    /// Returns a page, newest first. After a cursor, it has the oldest events that follow it, so that none is skipped.
    pub(super) fn query(
        &self,
        query: &EventQuery<'_>,
        is_visible: &dyn Fn(&Subject) -> bool,
    ) -> Result<EventPage, EventQueryError> {
        let after = query.after.map(str::parse::<u64>).transpose();
        let after = after.or(Err(EventQueryError::Cursor))?;
        let severity = match query.severity {
            None | Some("info") => Severity::Info,
            Some("warning") => Severity::Warning,
            Some("critical") => Severity::Critical,
            Some(_) => return Err(EventQueryError::Severity),
        };
        if query.object.kind.is_some_and(|kind| !OBJECT_KINDS.contains(&kind)) {
            return Err(EventQueryError::Kind);
        }

        let words = query.q.unwrap_or_default().to_lowercase();
        let is_selected = |event: &&Event| {
            let has_words = || {
                let text = format!("{} {}", event.kind, event.message).to_lowercase();
                words.split_whitespace().all(|word| text.contains(word))
            };
            Some(event.id) > after
                && event.severity <= severity
                && query.object.matches(&event.subject)
                && (words.is_empty() || has_words())
                && is_visible(&event.subject)
        };

        let selected: Vec<&Event> = self.events.iter().rev().filter(is_selected).collect();
        let offset = if after.is_some() { selected.len().saturating_sub(query.limit) } else { query.offset };
        let cursor = match after {
            Some(after) if offset > 0 => selected.get(offset).map_or(after, |event| event.id),
            _ => self.last_id().max(after.unwrap_or(0)),
        };

        let items = selected.iter().skip(offset).take(query.limit).map(|event| EventRow {
            at_ms: event.at_ms,
            r#type: event.kind.clone(),
            severity: event.severity,
            object: event.subject.object.clone(),
            related: event.subject.related.clone(),
            message: event.message.clone(),
            duration_ms: event.duration_ms,
        });
        let page = Page { items: items.collect(), total: selected.len() };
        let missed = after.is_some_and(|after| after < self.dropped_id);
        Ok(EventPage { page, cursor: cursor.to_string(), missed })
    }

    pub(super) fn sample_capacity(&mut self, registry: &Registry, now_ms: u64) {
        let is_recent = |sample: &CapacitySample| sample.at_ms.abs_diff(now_ms) < SAMPLE_INTERVAL_MS;
        if self.samples.back().map_or(registry.agents.is_empty(), is_recent) {
            return;
        }

        let counts = counts::count(registry);
        let [total, allocated] =
            [counts.total, counts.allocated].map(|sum| [sum.cpus, sum.mem, sum.disk, sum.gpus]);

        let oldest_ms = now_ms.saturating_sub(SAMPLE_INTERVAL_MS * (MAX_SAMPLES as u64 - 1));
        self.samples.retain(|sample| (oldest_ms..now_ms).contains(&sample.at_ms));
        self.samples.push_back(CapacitySample {
            at_ms: now_ms,
            total,
            allocated,
            tasks: registry.tasks.len(),
        });
        self.is_dirty = true;
    }

    pub(super) fn render_capacity(&self) -> Vec<Capacity> {
        let named = |[cpus, mem, disk, gpus]: [f64; 4]| Scalars { cpus, mem, disk, gpus };
        Vec::from_iter(self.samples.iter().map(|sample| {
            let total = named(sample.total);
            let allocated = named(sample.allocated);
            Capacity { at_ms: sample.at_ms, total, allocated, tasks: sample.tasks }
        }))
    }
}

pub(super) fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    AtomicWrite::new(path)
        .temp_path(path.with_extension("new"))
        .mode(0o600)
        .durability(Durability::Volatile)
        .write(bytes)
}
