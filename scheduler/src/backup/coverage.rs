//! Coverage of a backup: the data that its registry refers to, and that the masters do not keep.

use serde::Deserialize;
use serde::de::IgnoredAny;
use tepui_proto::stream_status::REGISTER_KEY;
use tepui_proto::text::escape_control;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::conversion::volume_name;
use tepui_std_ext::text::format_count;

use crate::view::registers::parse_for_stream;

#[derive(Default)]
pub(crate) struct Coverage {
    /// Streams that may not resume from the backup, even if everything but the masters survives.
    pub(crate) warnings: Vec<String>,
    /// How many of them have chosen a checkpoint outside the cluster.
    pub(super) external_checkpoints: usize,
    /// Data that needs a copy of its own.
    pub(crate) not_covered: Vec<String>,
}

/// The part of a stream's register that says where its data is.
#[derive(Deserialize)]
pub(super) struct StreamData {
    finished: bool,
    source_kind: Option<String>,
    #[serde(default)]
    paths: StreamPaths,
    waiting_output: Option<WaitingOutput>,
}

#[derive(Default, Deserialize)]
struct StreamPaths {
    #[serde(rename = "checkpoint.path")]
    checkpoint: Option<String>,
    #[serde(rename = "source.path")]
    source: Option<String>,
    #[serde(rename = "sink.path")]
    sink: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WaitingOutput {
    rows: u64,
    closed: Option<IgnoredAny>,
    is_copied: bool,
}

impl Coverage {
    pub(crate) fn assess(registry: &Registry) -> Self {
        let mut coverage = Self::default();
        for (name, driver) in &registry.drivers {
            let has_store = registry.register(name, tepui_checkpoints::REGISTER_KEY).is_some();
            match parse_for_stream(registry, driver, REGISTER_KEY) {
                Ok(Some(stream)) => coverage.add_stream(name, stream, has_store),
                Ok(None) => {}
                Err(_) => coverage.warnings.push(format!(
                    "stream {name} may not resume from this backup, because the masters cannot read where its data \
                     is; use `tepui stream savepoint`"
                )),
            }
        }

        let volumes =
            registry.agents.values().flat_map(|agent| agent.total()).filter_map(volume_name).count();
        if volumes > 0 {
            let volumes = format_count(volumes as u64, "persistent volume");
            coverage.not_covered.push(format!("the content of {volumes}; use `tepui volume export`"));
        }
        coverage
    }

    pub(super) fn add_stream(&mut self, name: &str, stream: StreamData, has_store: bool) {
        if stream.finished {
            return;
        }

        let is_in_cluster = stream.paths.checkpoint.map_or(has_store, |path| path.starts_with("cluster://"));
        let waiting = stream.waiting_output.unwrap_or_default();
        let needs_copies = waiting.rows > 0 || waiting.closed.is_some();
        if !is_in_cluster {
            self.external_checkpoints += 1;
            self.warnings.push(format!(
                "stream {name} may not resume from this backup once it has run on, because its `checkpoint.path` is \
                 not included; use `tepui stream savepoint`, or move the checkpoint into the cluster"
            ));
        } else if needs_copies && !waiting.is_copied {
            self.warnings.push(format!(
                "stream {name} cannot resume from this backup once it has closed its next file, because its waiting \
                 rows have no copy in the cluster; use `tepui stream savepoint`. Only an endless job with a current \
                 driver copies them, up to `checkpoint.max_waiting_size`"
            ));
        }

        if stream.source_kind.as_deref() == Some("receivers") {
            self.not_covered
                .push(format!("the records that stream {name} has received and not yet committed"));
        }
        for (key, path) in [("source.path", stream.paths.source), ("sink.path", stream.paths.sink)] {
            let path = path.as_deref().map(escape_control);
            self.not_covered.extend(path.map(|path| format!("{path}, the `{key}` of stream {name}")));
        }
    }
}
