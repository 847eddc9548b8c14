//! Overlaps between a submitted stream and others: a port that both listen on, or rows that both write.

use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Driver, DriverState};

use super::job_of;
use crate::language::job::{Input, Job, Receiver, SinkTarget};
use crate::runtime::savepoint::Savepoint;
use crate::storage::register::{REGISTER_KEY, RegisterSummary};

/// Returns a warning if a running stream listens on the port of `job`.
pub(super) async fn describe_shared_port(client: &Client, job: &Job) -> Option<String> {
    let Input::Received(own) = &job.source.input else { return None };

    let drivers = client.get_drivers(None).await.ok()?;
    let running = drivers.iter().filter(|driver| is_active(driver));
    let other = running.filter_map(|driver| job_of(driver.spec.as_ref()?).ok()?).find(|other| {
        other.name != job.name
            && matches!(&other.source.input, Input::Received(theirs) if can_swap(own, theirs))
    })?;
    Some(format!(
        "stream {} also listens on port {}, so either job can acknowledge the other's records; change \
         `source.listen`, or have all HTTP senders name their job in the header `Tepui-Job`",
        other.name,
        own.listen.port()
    ))
}

fn is_active(driver: &Driver) -> bool {
    !matches!(
        driver.state(),
        DriverState::DriverFinished | DriverState::DriverFailed | DriverState::DriverKilled
    )
}

/// Returns whether one receiver can take the address of the other.
fn can_swap(left: &Receiver, right: &Receiver) -> bool {
    let [left, right] = [left.listen, right.listen];
    let has_common_ip = left.ip() == right.ip() || left.ip().is_unspecified() || right.ip().is_unspecified();
    has_common_ip && left.port() == right.port() && left.port() != 0
}

/// Describes the rows that `job` would write a second time, because the saved job has continued since `savepoint`.
pub(super) async fn describe_repeated_output(
    client: &Client,
    job: &Job,
    savepoint: &Savepoint,
) -> Option<String> {
    let (saved, saved_rows) = savepoint.saved_output()?;
    if saved.name == job.name || !appends_to_same_target(&saved.sink.target, &job.sink.target) {
        return None;
    }

    let name = &saved.name;
    let stored = client.state_get(name, REGISTER_KEY).await.ok()?;
    let later_rows = RegisterSummary::parse(stored.value())?.totals.output_rows.saturating_sub(saved_rows);
    let drivers = client.get_drivers(Some(name.as_str())).await.unwrap_or_default();
    let is_running = drivers.iter().any(is_active);

    (later_rows > 0 || is_running).then(|| {
        format!(
            "stream {name} has continued since the savepoint, and {} repeats those rows in the same sink",
            job.name
        )
    })
}

fn appends_to_same_target(old: &SinkTarget, new: &SinkTarget) -> bool {
    match (old, new) {
        (SinkTarget::Postgres(old), SinkTarget::Postgres(new)) => {
            new.key.is_empty()
                && old.table == new.table
                && old.server.get_hosts() == new.server.get_hosts()
                && old.server.get_ports() == new.server.get_ports()
                && old.server.get_dbname() == new.server.get_dbname()
        }
        (SinkTarget::Kafka(old), SinkTarget::Kafka(new)) => {
            old.topic == new.topic && old.cluster.brokers == new.cluster.brokers
        }
        (SinkTarget::Webhook(old), SinkTarget::Webhook(new)) => old.url == new.url,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_job(listen: &str, sink: &str) -> Job {
        let source = format!("kind = 'http', listen = '{listen}', columns = [{{ name = 'n' }}]");
        Job::from_toml_str(&format!("name = 'a'\nsource = {{ {source} }}\nsink = {{ {sink} }}")).unwrap()
    }

    #[test]
    fn receivers_can_swap_only_a_fixed_port_of_a_common_address() {
        let receiver = |listen: &str| match parse_job(listen, "kind = 'stdout'").source.input {
            Input::Received(receiver) => receiver,
            _ => panic!("the job has no receivers"),
        };
        for (left, right, expected) in [
            ("0.0.0.0:8088", "127.0.0.1:8088", true),
            ("127.0.0.2:8088", "127.0.0.1:8088", false),
            ("0.0.0.0:8088", "0.0.0.0:8089", false),
            ("0.0.0.0:0", "0.0.0.0:0", false),
        ] {
            assert_eq!(can_swap(&receiver(left), &receiver(right)), expected, "{left} {right}");
        }
    }

    #[test]
    fn upserts_and_other_tables_repeat_no_rows() {
        let target = |keys: &str| {
            parse_job("127.0.0.1:0", &format!("kind = 'postgres', url = 'postgres://u@db/d', {keys}"))
                .sink
                .target
        };
        for (keys, expected) in
            [("table = 't'", true), ("table = 'u'", false), ("table = 't', key = ['n']", false)]
        {
            assert_eq!(appends_to_same_target(&target("table = 't'"), &target(keys)), expected, "{keys}");
        }
    }
}
