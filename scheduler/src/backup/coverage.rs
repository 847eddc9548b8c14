//! Coverage of a backup: the data that its registry refers to, and that the masters do not keep.

use serde_json::Value;
use tepui_proto::stream_status::REGISTER_KEY;
use tepui_proto::text::escape_control;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::conversion::volume_name;
use tepui_std_ext::text::format_count;

#[derive(Default)]
pub(crate) struct Coverage {
    /// Streams that may not resume from the backup, even if everything but the masters survives.
    pub(crate) warnings: Vec<String>,
    /// How many of them have chosen a checkpoint outside the cluster.
    pub(super) external_checkpoints: usize,
    /// Data that needs a copy of its own.
    pub(crate) not_covered: Vec<String>,
}

impl Coverage {
    pub(crate) fn assess(registry: &Registry) -> Self {
        let mut coverage = Self::default();
        for name in registry.drivers.keys() {
            let Some(register) = registry.register(name, REGISTER_KEY) else { continue };
            let has_store = registry.register(name, tepui_checkpoints::REGISTER_KEY).is_some();
            coverage.add_stream(
                name,
                &serde_json::from_slice(&register.value).unwrap_or_default(),
                has_store,
            );
        }

        let volumes =
            registry.agents.values().flat_map(|agent| agent.total()).filter_map(volume_name).count();
        if volumes > 0 {
            let volumes = format_count(volumes as u64, "persistent volume");
            coverage.not_covered.push(format!("the content of {volumes}; use `tepui volume export`"));
        }
        coverage
    }

    pub(super) fn add_stream(&mut self, name: &str, register: &Value, has_store: bool) {
        if register["finished"] != false {
            return;
        }

        let path = |key: &str| register["paths"][key].as_str().map(escape_control);
        let is_in_cluster = path("checkpoint.path").map_or(has_store, |path| path.starts_with("cluster://"));
        let waiting = &register["waiting_output"];
        let needs_copies = waiting["rows"].as_u64() > Some(0) || !waiting["closed"].is_null();
        if !is_in_cluster {
            self.external_checkpoints += 1;
            self.warnings.push(format!(
                "stream {name} may not resume from this backup once it has run on, because its `checkpoint.path` is \
                 not included; use `tepui stream savepoint`, or move the checkpoint into the cluster"
            ));
        } else if needs_copies && waiting["is_copied"] != true {
            self.warnings.push(format!(
                "stream {name} cannot resume from this backup once it has closed its next file, because its waiting \
                 rows have no copy in the cluster; use `tepui stream savepoint`. Only an endless job with a current \
                 driver copies them, up to `checkpoint.max_waiting_size`"
            ));
        }

        if register["source_kind"] == "receivers" {
            self.not_covered
                .push(format!("the records that stream {name} has received and not yet committed"));
        }
        for key in ["source.path", "sink.path"] {
            self.not_covered.extend(path(key).map(|path| format!("{path}, the `{key}` of stream {name}")));
        }
    }
}
