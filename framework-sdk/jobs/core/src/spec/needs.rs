//! What a job's definition needs of agents: a recent release, DNS names and secrets.

use tepui_jobs_status::needs::{JobNeeds, NameNeeds};
use tepui_proto::dns::{DOMAIN_VARIABLE, SERVICE_VARIABLE, TASK_VARIABLE, TOP_LEVEL_DOMAIN};

use super::{JobKind, JobSpec, TaskTemplate};

impl TaskTemplate {
    /// Returns the key and the name of each secret that an agent must get for the task.
    pub fn list_secrets(&self) -> impl Iterator<Item = (String, &str)> {
        let bindings = self.secrets.iter().enumerate();
        let bound = bindings.map(|(index, binding)| {
            (format!("secrets[{index}]"), binding.split(',').next().unwrap_or_default())
        });
        bound.chain(self.image_secret.as_deref().map(|name| ("image_secret".to_owned(), name)))
    }
}

impl JobSpec {
    /// Returns what the job needs of agents.
    pub fn find_needs(&self) -> JobNeeds {
        let names = self.uses_names().then(|| NameNeeds {
            constraints: self.task.constraints.iter().map(ToString::to_string).collect(),
            has_container_network: self.task.network.is_some(),
        });
        JobNeeds { new_keys: self.list_new_keys().map(str::to_owned).collect(), names }
    }

    /// Returns the keys that a driver of 0.2.0 does not know. It ignores a service's `after`, and cannot start while a
    /// version with one of the others is stored.
    pub(crate) fn list_new_keys(&self) -> impl Iterator<Item = &'static str> + use<> {
        let task = &self.task;
        let keys = [
            ("`after`", self.kind == JobKind::Service && !self.after.is_empty()),
            ("`expire_after`", self.expire_after_ms.is_some()),
            ("`files`", !task.files.is_empty()),
            ("`fixed_ports`", !task.fixed_ports.is_empty()),
            ("`init`", !task.init.is_empty()),
            ("`max_unavailable`", self.max_unavailable.is_some()),
            ("`preemptible`", self.preemptible.is_some()),
            ("`readiness`", task.readiness.is_some()),
            ("`shm_size`", task.shm_size.is_some()),
            ("`[spark]`", task.spark.is_some()),
            ("`working_dir`", task.working_dir.is_some()),
            ("uploaded files", !task.uploads.is_empty()),
        ];
        keys.into_iter().filter_map(|(key, is_set)| is_set.then_some(key))
    }

    fn uses_names(&self) -> bool {
        self.list_texts().any(|text| mentions_names(text))
            || self.task.files.iter().any(|file| file.source_uses_names)
    }

    pub(crate) fn uses_host(&self, host: &str) -> bool {
        self.list_texts().any(|text| mentions_host(text, host))
    }

    /// Returns the texts that may hold a host name.
    fn list_texts(&self) -> impl Iterator<Item = &String> {
        let task = &self.task;
        let health = task.health.iter().flat_map(|check| &check.command);
        let readiness = task.readiness.iter().flat_map(|check| &check.command);
        let commands = task.command.iter().chain(&task.args).chain(&task.init).chain(health).chain(readiness);
        let contents = task.files.iter().flat_map(|file| &file.content);

        commands.chain(task.env.values()).chain(contents)
    }
}

/// Returns whether a text has one of the DNS variables, or a name in the cluster's domain.
pub fn mentions_names(text: &str) -> bool {
    if [DOMAIN_VARIABLE, SERVICE_VARIABLE, TASK_VARIABLE].iter().any(|variable| text.contains(variable)) {
        return true;
    }

    // Neither `~/.tepui` nor `org.tepui.Main` is a name, but `db.${ROLE}.tepui.` is.
    text.match_indices(TOP_LEVEL_DOMAIN).any(|(start, label)| {
        let Some(before) = text[..start].strip_suffix('.') else { return false };
        let after = &text[start + label.len()..];
        let follows_label = before.ends_with(is_in_label) || before.ends_with('}');
        follows_label && !after.strip_prefix('.').unwrap_or(after).starts_with(is_in_label)
    })
}

/// Returns whether a text has this host name, or a name below it.
pub fn mentions_host(text: &str, host: &str) -> bool {
    text.match_indices(host).any(|(start, _)| !text[..start].ends_with(is_in_label))
}

fn is_in_label(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_".contains(character)
}
