//! Conversion of a job and a placement into Mesos' `TaskInfo`.

mod child_driver;
mod setup;

use std::collections::BTreeSet;

use tepui_proto::child_driver::LEASE_LABEL;
use tepui_proto::v1::container_info::{self, docker_info};
use tepui_proto::v1::{health_check, volume};
use tepui_proto::{dns, secret, v1};

pub(crate) use self::setup::passes_checks;
use crate::spec::{HealthCheck, JobKind, JobSpec, TaskTemplate};

/// Where a container sees its sandbox.
const SANDBOX: &str = "/mnt/mesos/sandbox";

/// The variables that describe a task's place in its job.
pub(crate) const RESERVED_VARIABLES: [&str; 9] = [
    "TEPUI_JOB_NAME",
    "TEPUI_JOB_VERSION",
    "TEPUI_JOB_RUN",
    "TEPUI_TASK_INDEX",
    "TEPUI_TASK_COUNT",
    "TEPUI_TASK_ATTEMPT",
    "TEPUI_TASK_HOST",
    "TEPUI_SCHEDULED_TIME",
    "TEPUI_GANG_HOSTS",
];

/// The variables that every agent sets, and that a template may use.
const AGENT_VARIABLES: [&str; 3] = ["MESOS_SANDBOX", "MESOS_TASK_ID", "LIBPROCESS_IP"];

/// The labels with which the scheduler describes a task to masters and agents. A job's own are dropped.
pub(crate) const RESERVED_LABELS: [&str; 8] = [
    "tepui.workload",
    "tepui.preemptible",
    "tepui.movable",
    "tepui.time_limit_ms",
    "tepui.priority",
    "tepui.gang",
    "tepui.demand",
    "tepui.quiet_start_ms",
];

/// What the scheduler has decided about one task.
#[derive(Debug, Default)]
pub struct TaskLaunch<'a> {
    pub task_id: &'a str,
    pub agent_id: &'a str,
    pub host: &'a str,
    pub role: &'a str,
    pub version: u64,
    pub run: u64,
    pub index: u32,
    pub attempt: u32,
    pub count: u32,
    pub scheduled_time: Option<&'a str>,
    /// Host ports, in the order of their names.
    pub ports: &'a [u16],
    /// The hosts of a gang's tasks by index, separated by commas.
    pub gang_hosts: &'a str,
    /// All resources, including ports and persistent volumes.
    pub resources: Vec<v1::Resource>,
}

struct PortBinding<'a> {
    name: &'a str,
    host: u32,
    container: u32,
}

/// Builds a task of a valid job.
pub fn build(spec: &JobSpec, launch: TaskLaunch<'_>) -> v1::TaskInfo {
    let task = &spec.task;
    let ports = task.ports.iter().zip(launch.ports).map(|(name, host)| PortBinding {
        name,
        host: (*host).into(),
        container: (*task.container_ports.get(name).unwrap_or(host)).into(),
    });
    let ports: Vec<_> = ports.collect();

    let labels: Vec<_> = task
        .labels
        .iter()
        .filter(|(key, _)| !RESERVED_LABELS.contains(&key.as_str()) && key.as_str() != LEASE_LABEL)
        .map(|(key, value)| v1::Label { key: Some(key.clone()), value: Some(value.clone()) })
        .collect();
    let duration =
        |ms: u64| v1::DurationInfo { nanoseconds: Some(ms.saturating_mul(1_000_000).cast_signed()) };

    let mut info = v1::TaskInfo {
        name: Some(spec.name.clone()),
        task_id: Some(v1::TaskId { value: Some(launch.task_id.to_owned()) }),
        agent_id: Some(v1::AgentId { value: Some(launch.agent_id.to_owned()) }),
        command: Some(build_command(task, build_environment(spec, &launch, &ports))),
        container: build_container(task, &ports),
        health_check: task.health.as_ref().map(|health| build_health_check(health, &ports)),
        check: task
            .readiness
            .as_ref()
            .map(|readiness| setup::build_check(readiness, find_port(readiness.port.as_deref(), &ports))),
        discovery: (spec.kind == JobKind::Service || !ports.is_empty())
            .then(|| build_discovery(&spec.name, launch.version, &ports)),
        labels: (!labels.is_empty()).then_some(v1::Labels { labels }),
        kill_policy: task.kill_grace_period_ms.map(|ms| v1::KillPolicy { grace_period: Some(duration(ms)) }),
        max_completion_time: task.timeout_ms.map(duration),
        resources: launch.resources,
        ..Default::default()
    };

    if let Some(driver) = task.spark {
        child_driver::add_to_task(driver, &mut info);
    }
    info
}

/// Returns the name of the variable with the port that a task listens on.
pub fn port_variable(port: &str) -> String {
    format!("PORT_{}", port.to_ascii_uppercase().replace('-', "_"))
}

/// Returns the names of the variables that every task of a job has.
pub(crate) fn list_variables(spec: &JobSpec) -> BTreeSet<String> {
    let ports = spec.task.ports.iter().map(|name| PortBinding { name, host: 1, container: 1 });
    let launch =
        TaskLaunch { scheduled_time: spec.schedule.is_some().then_some(""), ..TaskLaunch::default() };
    let environment = build_environment(spec, &launch, &ports.collect::<Vec<_>>());

    let mut names: BTreeSet<String> = AGENT_VARIABLES.map(str::to_owned).into();
    names.extend(environment.variables.into_iter().filter_map(|variable| variable.name));
    names.retain(|name| !name.starts_with(secret::FILE_PREFIX) && name != secret::REGISTRY_AUTH_VARIABLE);
    if spec.task.scalars().any(|(name, _)| name == "gpus") {
        names.insert("CUDA_VISIBLE_DEVICES".to_owned());
    }
    names
}

fn build_environment(spec: &JobSpec, launch: &TaskLaunch<'_>, ports: &[PortBinding<'_>]) -> v1::Environment {
    let reserved: [_; RESERVED_VARIABLES.len()] = [
        Some(spec.name.clone()),
        Some(launch.version.to_string()),
        (spec.kind == JobKind::Batch).then(|| launch.run.to_string()),
        Some(launch.index.to_string()),
        Some(launch.count.to_string()),
        Some(launch.attempt.to_string()),
        Some(launch.host.to_owned()),
        launch.scheduled_time.map(str::to_owned),
        spec.gang.then(|| launch.gang_hosts.to_owned()),
    ];

    let task = &spec.task;
    let mut values = task.env.clone();
    values.extend(
        RESERVED_VARIABLES
            .into_iter()
            .zip(reserved)
            .filter_map(|(name, value)| Some((name.to_owned(), value?))),
    );

    let mut names = vec![(dns::DOMAIN_VARIABLE, dns::role_domain(launch.role))];
    if spec.kind == JobKind::Service {
        names.push((dns::SERVICE_VARIABLE, dns::service_name(launch.role, &spec.name)));
        names.push((dns::TASK_VARIABLE, dns::instance_name(launch.role, &spec.name, launch.index)));
    }
    for (variable, name) in names {
        // Released job files may set these themselves.
        values.entry(variable.to_owned()).or_insert(name);
    }

    for (index, port) in ports.iter().enumerate() {
        let name = port_variable(port.name);
        values.insert(format!("HOST_{name}"), port.host.to_string());
        values.insert(name, port.container.to_string());
        // Marathon's names, which imported commands use.
        values.entry(format!("PORT{index}")).or_insert_with(|| port.host.to_string());
        values.entry("PORT".to_owned()).or_insert_with(|| port.container.to_string());
    }

    let registry = task.image_secret.as_ref().map(|name| format!("{name},env=TEPUI_REGISTRY_AUTH"));
    let secrets =
        task.secrets.iter().chain(&registry).filter_map(|binding| secret::parse_binding(binding).ok());
    let plain = values.into_iter().map(|(name, value)| v1::environment::Variable {
        name: Some(name),
        value: Some(value),
        ..Default::default()
    });
    v1::Environment { variables: plain.chain(secrets).collect() }
}

fn build_command(task: &TaskTemplate, environment: v1::Environment) -> v1::CommandInfo {
    let archives = task.uploads.iter().filter(|file| file.extract);
    let plain_files = task.uploads.iter().filter(|file| !file.extract);
    let uris = archives.chain(&task.fetch).chain(plain_files).map(|file| v1::command_info::Uri {
        value: Some(file.uri.clone()),
        executable: Some(file.executable),
        extract: Some(file.extract),
        cache: Some(file.cache),
        output_file: file.output_file.clone(),
    });
    let mut command = v1::CommandInfo {
        shell: Some(task.command.is_some()),
        value: task.command.as_ref().or(task.args.first()).cloned(),
        // The arguments of a Docker container have no argv[0].
        arguments: task.args.iter().skip(usize::from(task.image.is_some())).cloned().collect(),
        user: task.user.clone(),
        uris: uris.collect(),
        environment: Some(environment),
    };

    setup::add_to_command(task, &mut command);
    command
}

fn build_container(task: &TaskTemplate, ports: &[PortBinding<'_>]) -> Option<v1::ContainerInfo> {
    let mount = |source: &str, target: &str, read_only: bool| v1::Volume {
        host_path: Some(source.to_owned()),
        container_path: Some(target.to_owned()),
        mode: Some(if read_only { volume::Mode::Ro } else { volume::Mode::Rw }.into()),
        ..Default::default()
    };
    let host = task.volumes.iter().map(|volume| mount(&volume.host_path, &volume.path, volume.read_only));
    let persistent = task
        .persistent_volumes
        .iter()
        .filter_map(|volume| Some(mount(&volume.path, volume.mount.as_ref()?, false)));
    let mut container = v1::ContainerInfo { volumes: host.chain(persistent).collect(), ..Default::default() };

    if task.image.is_none() {
        container.r#type = Some(container_info::Type::Mesos.into());
        return (!container.volumes.is_empty()).then_some(container);
    }

    let network = match task.network.as_deref() {
        None => docker_info::Network::Host,
        Some("bridge") => docker_info::Network::Bridge,
        Some("none") => docker_info::Network::None,
        Some(_) => {
            container
                .network_infos
                .push(v1::NetworkInfo { name: task.network.clone(), ..Default::default() });
            docker_info::Network::User
        }
    };
    let mapped_ports = if task.network.is_some() { ports } else { &[] };
    let mappings = mapped_ports.iter().map(|port| docker_info::PortMapping {
        host_port: Some(port.host),
        container_port: Some(port.container),
        protocol: Some("tcp".to_owned()),
    });

    container.r#type = Some(container_info::Type::Docker.into());
    container.linux_info =
        task.shm_size.map(|size| v1::LinuxInfo { shm_size: Some(size), ..Default::default() });
    container.docker = Some(container_info::DockerInfo {
        image: task.image.clone(),
        network: Some(network.into()),
        port_mappings: mappings.collect(),
        force_pull_image: Some(task.force_pull),
        ..Default::default()
    });
    Some(container)
}

fn build_health_check(health: &HealthCheck, ports: &[PortBinding<'_>]) -> v1::HealthCheck {
    let seconds = |ms: u64| Some(ms as f64 / 1000.0);
    let mut check = v1::HealthCheck {
        delay_seconds: Some(0.0),
        interval_seconds: seconds(health.interval_ms),
        timeout_seconds: seconds(health.timeout_ms),
        grace_period_seconds: seconds(health.grace_period_ms),
        consecutive_failures: Some(health.failures),
        ..Default::default()
    };

    let port = Some(find_port(health.port.as_deref(), ports));
    let kind = if health.command.is_some() {
        check.command = Some(v1::CommandInfo { value: health.command.clone(), ..Default::default() });
        health_check::Type::Command
    } else if health.http.is_some() {
        check.http =
            Some(health_check::HttpCheckInfo { port, path: health.http.clone(), ..Default::default() });
        health_check::Type::Http
    } else {
        check.tcp = Some(health_check::TcpCheckInfo { port, ..Default::default() });
        health_check::Type::Tcp
    };
    check.r#type = Some(kind.into());
    check
}

/// Returns the number that the task listens on for a named port, or else for its first.
fn find_port(name: Option<&str>, ports: &[PortBinding<'_>]) -> u32 {
    let port = ports.iter().find(|port| name.is_none_or(|name| name == port.name));
    port.map_or(0, |port| port.container)
}

fn build_discovery(name: &str, version: u64, ports: &[PortBinding<'_>]) -> v1::DiscoveryInfo {
    let ports = ports.iter().map(|port| v1::Port {
        number: Some(port.host),
        name: Some(port.name.to_owned()),
        protocol: Some("tcp".to_owned()),
        ..Default::default()
    });
    v1::DiscoveryInfo {
        visibility: Some(v1::discovery_info::Visibility::Cluster.into()),
        name: Some(name.to_owned()),
        version: Some(version.to_string()),
        ports: Some(v1::Ports { ports: ports.collect() }),
        ..Default::default()
    }
}
