//! `tepui volume move` beside `tar` through a socket, in alternating rounds. Both end with the copy synced.

use std::fs::{self, File};
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, ensure};
use rand::RngCore;
use tepui_testkit::peak_rss;
use tepui_tests::harness::{MachineLock, eventually};
use tokio::process::Command;

use crate::cluster::BenchCluster;
use crate::{Figure, Settings};

const ID: &str = "volumes";
const AGENTS: usize = 2;
const SERVICE: &str = "kind = 'service'\nrole = 'db'\npersistent_volumes = [{ path = 'data', size = '3GiB' }]\n\
                       command = 'touch data/started; exec sleep 10000'";

pub(crate) async fn compare(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let cluster = Box::pin(BenchCluster::start(settings, AGENTS, "cpus:2;mem:2048")).await?;
    run(cluster.servers.command().args(["job", "run"]).arg(cluster.write_job("db", SERVICE)?)).await?;

    let mib = if settings.short { 64 } else { 2_048 };
    fill(&find_volume(&cluster).await?, mib)?;
    let rss_before = measure_peak_rss(&cluster)?;

    let mut tars = Vec::new();
    let mut moves = Vec::new();
    for _ in 0..settings.count_rounds() {
        tars.push(copy_with_tar(&find_volume(&cluster).await?, &cluster.dir().join("copy")).await?);

        sync(cluster.dir())?;
        let began = Instant::now();
        run(cluster.servers.command().args(["volume", "move", "db", "0"])).await?;
        moves.push(began.elapsed().as_secs_f64());
    }

    let ratios = Vec::from_iter(moves.iter().zip(&tars).map(|(moved, tar)| moved / tar));
    let growth = measure_peak_rss(&cluster)? - rss_before;
    Ok(vec![
        Figure::of(ID, &format!("{mib} MiB with tar through a socket"), "s", "", tars),
        Figure::of(ID, "the same with tepui volume move", "s", "", moves),
        Figure::of(ID, "their ratio", "x", "<= 2", ratios),
        Figure::of(ID, "growth of both agents' peak RSS", "MiB", "", vec![growth]),
    ])
}

async fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Waits until only one agent has the volume, and the instance has run on it.
async fn find_volume(cluster: &BenchCluster) -> anyhow::Result<PathBuf> {
    eventually("the only volume", || async {
        let roles = (0..AGENTS).map(|agent| cluster.servers.agent_dir(agent).join("volumes/roles/db"));
        let dirs = roles.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
        let used = Vec::from_iter(dirs.filter(|dir| dir.join("started").exists()));
        (used.len() == 1).then(|| used[0].clone())
    })
    .await
}

/// Writes half of the data as one file, and the rest as files of 1 MiB.
fn fill(dir: &Path, mib: usize) -> anyhow::Result<()> {
    let mut block = vec![0; 1 << 20];
    rand::rng().fill_bytes(&mut block);

    let mut large = File::create(dir.join("large"))?;
    for number in 0..mib / 2 {
        large.write_all(&block)?;
        fs::write(dir.join(format!("small-{number}")), &block)?;
    }
    Ok(())
}

/// Returns the duration in seconds, and deletes the copy.
async fn copy_with_tar(source: &Path, target: &Path) -> anyhow::Result<f64> {
    fs::create_dir(target)?;
    sync(target)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let sending = OwnedFd::from(TcpStream::connect(listener.local_addr()?)?);
    let receiving = OwnedFd::from(listener.accept()?.0);

    let began = Instant::now();
    let mut pack = Command::new("tar").current_dir(source).args(["-cf", "-", "."]).stdout(sending).spawn()?;
    let mut unpack = Command::new("tar").current_dir(target).args(["-xf", "-"]).stdin(receiving).spawn()?;
    ensure!(pack.wait().await?.success() && unpack.wait().await?.success(), "tar has failed");
    sync(target)?;
    let seconds = began.elapsed().as_secs_f64();

    fs::remove_dir_all(target)?;
    Ok(seconds)
}

fn sync(dir: &Path) -> anyhow::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

fn measure_peak_rss(cluster: &BenchCluster) -> anyhow::Result<f64> {
    (0..AGENTS).map(|agent| peak_rss(cluster.servers.agent_pid(agent).context("an agent has exited")?)).sum()
}
