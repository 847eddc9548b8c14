//! The systems of `examples/stack`: their jobs, and how a client reaches them.

use super::guide::GuideCommand;

/// OpenSearch joins other hosts only if it may open this many files.
pub const OPENSEARCH_MIN_OPEN_FILES: u64 = 65_535;

/// What one run of the scenario starts.
pub struct System {
    /// The names of the job files, in the order of the guide.
    pub(super) jobs: &'static [&'static str],
    /// The services among them. The client connects to the first.
    pub(super) services: &'static [Service],
    pub(super) client: Program,
    /// The stream that copies the client's writes to PostgreSQL, into a table of its own name.
    pub(super) stream: Option<&'static str>,
    /// No write may fail during an update or a drain.
    pub(super) is_always_writable: bool,
    pub(super) edits: &'static [Edit],
    pub(super) guide_commands: &'static [GuideCommand],
}

pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) instances: usize,
    /// The name of a port that is open while an instance serves.
    pub(super) port: &'static str,
    /// The client can write only while the service has an instance.
    pub(super) is_needed_for_writes: bool,
}

/// A program in `clients/`.
#[derive(Clone, Copy)]
pub(super) enum Program {
    Psql,
    /// A source file, and the directory of the installation whose jars it uses.
    Java {
        file: &'static str,
        jars: &'static str,
    },
}

/// A replacement of text in the copy of an example.
pub(super) struct Edit {
    pub(super) file: &'static str,
    pub(super) old: &'static str,
    pub(super) new: &'static str,
}

pub(super) const POSTGRES_SERVICE: Service =
    Service { name: "postgres", instances: 1, port: "sql", is_needed_for_writes: true };

pub const POSTGRES: System = System {
    jobs: &["postgres"],
    services: &[POSTGRES_SERVICE],
    client: Program::Psql,
    stream: None,
    is_always_writable: false,
    edits: &[],
    guide_commands: &[],
};

pub const KAFKA: System = System {
    jobs: &["postgres", "kafka", "topic", "events"],
    services: &[
        Service { name: "kafka", instances: 3, port: "client", is_needed_for_writes: true },
        Service { is_needed_for_writes: false, ..POSTGRES_SERVICE },
    ],
    client: Program::Java { file: "KafkaClient.java", jars: "kafka" },
    stream: Some("events"),
    is_always_writable: true,
    edits: &[],
    guide_commands: &[
        GuideCommand { contains: "ConsoleProducer", prints: "" },
        GuideCommand { contains: "psql", prints: " 0 | " },
    ],
};

pub const HDFS: System = System {
    jobs: &["namenode", "datanode"],
    services: &[
        Service { name: "namenode", instances: 1, port: "rpc", is_needed_for_writes: true },
        Service { name: "datanode", instances: 3, port: "ipc", is_needed_for_writes: true },
    ],
    client: Program::Java { file: "HdfsClient.java", jars: "hadoop" },
    stream: None,
    is_always_writable: false,
    edits: &[],
    guide_commands: &[GuideCommand { contains: "FsShell", prints: "Available" }],
};

pub const OPENSEARCH: System = System {
    jobs: &["opensearch"],
    services: &[Service { name: "opensearch", instances: 3, port: "http", is_needed_for_writes: true }],
    client: Program::Java { file: "OpenSearchClient.java", jars: "opensearch-client" },
    stream: None,
    is_always_writable: false,
    edits: &[],
    guide_commands: &[GuideCommand { contains: "_cat/nodes", prints: "node-2" }],
};

/// Needs no [`OPENSEARCH_MIN_OPEN_FILES`]: OpenSearch treats that limit as advice while its nodes talk on loopback
/// addresses. Relays in each task carry that traffic between the hosts, to the instances' names.
pub const RELAYED_OPENSEARCH: System = System {
    edits: &[
        Edit {
            file: "opensearch.toml",
            old: r#"command = "exec /srv/stack/opensearch/bin/opensearch""#,
            new: r#"command = """
relay() { socat "TCP-LISTEN:9300,bind=$1,fork,reuseaddr,nodelay,backlog=64" "TCP:$2:9300,nodelay" & }
for index in 0 1 2; do
    if [ $index = $TEPUI_TASK_INDEX ]; then
        relay $LIBPROCESS_IP 127.0.1.1$index
    else
        relay 127.0.1.1$index $index.$TEPUI_SERVICE_DNS
    fi
done
exec /srv/stack/opensearch/bin/opensearch
""""#,
        },
        Edit {
            file: "opensearch/opensearch.yml",
            old: "network.publish_host: ${TEPUI_TASK_DNS}",
            new: "transport.host: 127.0.1.1${TEPUI_TASK_INDEX}",
        },
        Edit {
            file: "opensearch/opensearch.yml",
            old: "[0.${TEPUI_SERVICE_DNS}, 1.${TEPUI_SERVICE_DNS}, 2.${TEPUI_SERVICE_DNS}]",
            new: "[127.0.1.10, 127.0.1.11, 127.0.1.12]",
        },
    ],
    ..OPENSEARCH
};
