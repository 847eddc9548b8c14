//! A system's own client, outside the cluster, and the comparison of what it wrote with what it reads.
//!
//! Each program in `clients/` takes a mode and the servers' addresses, separated by commas. `write` stores the numbers
//! from 1 until the file `stop` exists, and prints each one that the system acknowledged. It skips a number whose
//! write failed, which the system may or may not have stored. `read` prints every stored number.

use std::fs;
use std::net::SocketAddr;

use anyhow::Context;

use super::system::Program;
use super::terminal::Terminal;
use super::wait_long_for;

const JAVA: &str =
    "java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn";
/// The first acknowledgement after a fault may belong to a write from before it.
const WRITES_THAT_SHOW_PROGRESS: usize = 10;

pub(super) struct Client {
    program: Program,
    servers: String,
}

impl Client {
    pub(super) fn new(program: Program, servers: &[SocketAddr]) -> Self {
        Self { program, servers: servers.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",") }
    }

    pub(super) fn start_writing(&self, terminal: &mut Terminal) -> anyhow::Result<()> {
        terminal.host.start("writer", &format!("{} > acknowledged; touch stopped", self.command("write")))
    }

    /// Returns the stored numbers in ascending order. `table` is for [`Program::Psql`], and may be empty.
    pub(super) async fn read(&self, terminal: &Terminal, table: &str) -> anyhow::Result<Vec<u64>> {
        let mut numbers = parse_lines(&terminal.run(&format!("{} {table}", self.command("read"))).await?)?;
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn command(&self, mode: &str) -> String {
        let servers = &self.servers;
        match self.program {
            Program::Psql => format!("sh clients/postgres.sh {mode} {servers}"),
            Program::Java { file, jars } => {
                format!("{JAVA} -cp 'stack/{jars}/lib/*' clients/{file} {mode} {servers}")
            }
        }
    }
}

/// Returns the acknowledged numbers so far, in ascending order.
pub(super) fn list_acknowledged(terminal: &Terminal) -> anyhow::Result<Vec<u64>> {
    let text = fs::read_to_string(terminal.host.path("/srv/acknowledged")).unwrap_or_default();
    parse_lines(text.rsplit_once('\n').map_or("", |(complete, _partial)| complete))
}

/// Returns how many writes before the latest acknowledged one have failed.
pub(super) fn count_failed(acknowledged: &[u64]) -> u64 {
    acknowledged.last().map_or(0, |last| last - acknowledged.len() as u64)
}

/// Waits until the system has acknowledged further writes, and returns the latest.
pub(super) async fn wait_for_writes(terminal: &Terminal) -> anyhow::Result<u64> {
    let wanted = list_acknowledged(terminal)?.len() + WRITES_THAT_SHOW_PROGRESS;
    let check =
        async || list_acknowledged(terminal)?.get(wanted - 1).copied().context("too few are acknowledged");
    wait_long_for("new writes", check).await
}

pub(super) async fn stop_writing(terminal: &Terminal) -> anyhow::Result<()> {
    fs::write(terminal.host.path("/srv/stop"), "")?;
    wait_long_for("the writer to stop", async || Ok(terminal.host.path("/srv/stopped").metadata()?)).await?;
    Ok(())
}

/// Checks that `stored` has each of `expected`, and no number twice. Both are in ascending order.
pub(super) fn ensure_each_once(expected: &[u64], stored: &[u64]) -> anyhow::Result<()> {
    let lost: Vec<u64> =
        expected.iter().copied().filter(|number| stored.binary_search(number).is_err()).collect();
    let repeated: Vec<u64> =
        stored.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
    anyhow::ensure!(lost.is_empty() && repeated.is_empty(), "lost {lost:?}, repeated {repeated:?}");
    Ok(())
}

fn parse_lines(text: &str) -> anyhow::Result<Vec<u64>> {
    text.lines().map(|line| line.parse().with_context(|| format!("'{line}' is no number"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_or_repeated_write_is_found_and_an_unacknowledged_one_is_allowed() {
        let error = ensure_each_once(&[1, 2, 4], &[1, 3, 4, 4]).unwrap_err();
        assert_eq!(error.to_string(), "lost [2], repeated [4]");
        assert!(ensure_each_once(&[1, 2, 4], &[1, 2, 3, 4]).is_ok());
        assert_eq!(count_failed(&[1, 2, 4]), 1);
    }
}
