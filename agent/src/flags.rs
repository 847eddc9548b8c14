//! The agent's configuration as `/flags`, `/state` and GET_FLAGS report it, under the names of the equivalent Mesos
//! agent flags. It contains no secrets.

use std::net::SocketAddr;

use tepui_std_ext::duration::DurationStyle;

use crate::config::Config;

/// Returns flag names and values, omitting unset optional flags.
pub(crate) fn flags(config: &Config, address: SocketAddr) -> Vec<(String, String)> {
    let timers = &config.timers;
    let always = [
        ("container_disk_watch_interval", DurationStyle::Flag.format(timers.disk_watch_interval)),
        ("container_ports_watch_interval", DurationStyle::Flag.format(timers.ports_watch_interval)),
        ("executor_registration_timeout", DurationStyle::Flag.format(timers.executor_registration_timeout)),
        (
            "executor_reregistration_timeout",
            DurationStyle::Flag.format(timers.executor_reregistration_timeout),
        ),
        ("executor_shutdown_grace_period", DurationStyle::Flag.format(timers.executor_shutdown_grace)),
        ("recovery_timeout", DurationStyle::Flag.format(timers.recovery_timeout)),
        ("authenticate_http_executors", config.authenticate_http_executors.to_string()),
        ("bridge_subnet", config.network.bridge_subnet.clone()),
        ("dns", config.network.serves_dns.to_string()),
        ("confine_tasks", config.isolation.confine_tasks.to_string()),
        ("image_pulls", config.pull.enabled.to_string()),
        ("gc_delay", DurationStyle::Flag.format(timers.gc_delay)),
        ("gc_disk_headroom", config.gc_disk_headroom.to_string()),
        ("ip", config.ip.to_string()),
        ("isolation", config.isolation.isolator_names()),
        ("cgroups_enable_cfs", config.isolation.cgroup_options.enable_cfs.to_string()),
        ("container_pids_max", config.isolation.cgroup_options.max_pids.to_string()),
        ("enforce_container_disk_quota", config.isolation.enforce_disk.to_string()),
        ("fetcher_cache_size", format!("{}B", config.fetcher_cache_bytes)),
        ("fetcher_stall_timeout", DurationStyle::Flag.format(timers.fetcher_stall_timeout)),
        ("switch_user", config.isolation.switch_user.to_string()),
        ("master", config.masters.join(",")),
        ("port", address.port().to_string()),
        ("reconfiguration_policy", config.reconfiguration.name().to_owned()),
        ("registration_backoff_max", DurationStyle::Flag.format(timers.reconnect_max)),
        ("kill_grace", DurationStyle::Flag.format(timers.kill_grace)),
        ("update_retry_min", DurationStyle::Flag.format(timers.update_retry_min)),
        ("update_retry_max", DurationStyle::Flag.format(timers.update_retry_max)),
        ("work_dir", config.work_dir.display().to_string()),
    ];

    let optional = [
        ("attributes", config.attributes.clone()),
        ("bounding_capabilities", config.isolation.bounding_capabilities.clone()),
        ("container_output_max", config.isolation.max_output_bytes.map(|bytes| format!("{bytes}B"))),
        ("domain", config.domain.as_ref().and_then(|domain| serde_json::to_string(domain).ok())),
        ("host_reserve", config.host_reserve.clone()),
        ("image_dir", config.image_dir.as_ref().map(|path| path.display().to_string())),
        ("internal_ports", config.internal_ports.map(|range| range.to_string())),
        ("frameworks_home", config.frameworks_home.as_ref().map(|path| path.display().to_string())),
        ("network_cni_config_dir", config.network.config_dir.as_ref().map(|path| path.display().to_string())),
        ("hostname", config.hostname.clone()),
        ("jwt_secret_key", config.jwt_secret_key.as_ref().map(|path| path.display().to_string())),
        ("oversubscribed_cpus", config.oversubscribed_cpus.map(|cpus| cpus.to_string())),
        ("log_file", config.log_file.as_ref().map(|path| path.display().to_string())),
        ("min_free_disk", config.min_free_disk_bytes.map(|bytes| format!("{bytes}B"))),
        ("token_file", config.token_file.as_ref().map(|path| path.display().to_string())),
        ("resources", config.resources.clone()),
    ];

    let always = always.into_iter().map(|(name, value)| (name.to_owned(), value));
    let optional = optional.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let mut all: Vec<(String, String)> = always.chain(optional).collect();
    all.sort();
    all
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::Secret;

    #[test]
    fn flags_report_the_configuration_without_secrets() {
        let mut config = Config::new(vec!["a:1".to_owned(), "b:2".to_owned()], "/x");
        config.secret = Some(Secret::new("hush"));
        config.resources = Some("cpus:1".to_owned());
        config.jwt_secret_key = Some("/etc/key".into());
        config.timers.kill_grace = Duration::from_millis(1500);
        let flags = flags(&config, SocketAddr::from(([127, 0, 0, 1], 7)));
        let value =
            |name: &str| flags.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str());
        assert_eq!(value("master"), Some("a:1,b:2"));
        assert_eq!(value("port"), Some("7"));
        assert_eq!(value("resources"), Some("cpus:1"));
        assert_eq!(value("kill_grace"), Some("1500ms"));
        assert_eq!(value("authenticate_http_executors"), Some("false"));
        assert_eq!(value("jwt_secret_key"), Some("/etc/key"));
        assert_eq!(value("attributes"), None);
        assert!(flags.iter().all(|(_, value)| !value.contains("hush")));
        assert!(flags.is_sorted());
    }
}
