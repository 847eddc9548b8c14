//! The `fetch` helper: downloads the files of one command under that command's confinement, verifies their checksums,
//! and makes them executable or extracts them.
//!
//! It reads its job from stdin, prints nothing on success and the reason on failure. The agent keeps stdin open, and
//! the helper exits as soon as it closes.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::confinement::Confinement;
use super::unpack::{Packing, unpack};

/// Maximum size of an encoded job.
const JOB_BYTES: u32 = 64 << 20;
const EXECUTABLE: u32 = 0o755;
const PIECE_BYTES: usize = 64 << 10;

/// Suffix of the error message when a file exceeds [`Job::bytes_max`]. The agent matches this text, and the helper may
/// be of another version, so it must not change.
pub(crate) const TOO_LARGE: &str = "it is larger than the task's disk";

/// All files to fetch for one command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) confinement: Confinement,
    pub(crate) sandbox: String,
    pub(crate) items: Vec<Item>,
    /// A download is aborted if it receives no data for this long.
    pub(crate) stall_ms: u64,
    /// Maximum size of a file, so that it fits into the sandbox.
    pub(crate) bytes_max: Option<u64>,
}

/// One file to fetch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    /// The URI as the framework gave it.
    pub(crate) asked: String,
    /// An HTTP(S) URL or a path.
    pub(crate) source: String,
    /// The file name whose extension determines the archive format.
    pub(crate) packed_as: String,
    /// Destination, relative to the sandbox.
    pub(crate) target: String,
    /// Expected checksum, in lowercase hexadecimal.
    pub(crate) sha256: Option<String>,
    pub(crate) executable: bool,
    pub(crate) extract: bool,
    /// The source is a shared cache entry. An archive is extracted directly from it, without a copy.
    pub(crate) cached: bool,
}

pub(super) fn run() -> i32 {
    match work() {
        Ok(()) => 0,
        Err(reason) => {
            let _not_heard = writeln!(io::stdout(), "{reason}");
            1
        }
    }
}

fn work() -> Result<(), String> {
    let job = read_job().map_err(|error| format!("failed to read the fetch job: {error}"))?;
    // Do this before dropping privileges: the task's user may not be allowed to traverse the path.
    std::env::set_current_dir(&job.sandbox)
        .map_err(|error| format!("failed to enter {}: {error}", job.sandbox))?;
    let confined = job.confinement.ready().and_then(|ready| ready.take_on());
    confined.map_err(|error| format!("failed to confine the fetcher: {error}"))?;
    // Nothing more is sent on stdin, so EOF means that the agent has exited.
    std::thread::spawn(|| {
        let _closed = io::copy(&mut io::stdin().lock(), &mut io::sink());
        std::process::exit(1);
    });
    let stall = Duration::from_millis(job.stall_ms);
    job.items.iter().try_for_each(|item| {
        fetch(item, stall, job.bytes_max)
            .map_err(|reason| format!("failed to fetch {}: {reason}", item.asked))
    })
}

fn read_job() -> io::Result<Job> {
    let mut input = io::stdin().lock();
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length).min(JOB_BYTES);
    let mut text = Vec::new();
    input.by_ref().take(length.into()).read_to_end(&mut text)?;
    Ok(serde_json::from_slice(&text)?)
}

fn fetch(item: &Item, stall: Duration, bytes_max: Option<u64>) -> Result<(), String> {
    let target = PathBuf::from(&item.target);
    let packing = Packing::of(&item.packed_as).filter(|_| item.extract && !item.executable);
    let here = Path::new(".");
    if let Some(packing) = packing.as_ref().filter(|_| item.cached) {
        return unpack(Path::new(&item.source), packing, here)
            .map_err(|error| format!("failed to unpack it: {error}"));
    }
    if let Some(folder) = target.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        fs::create_dir_all(folder)
            .map_err(|error| format!("failed to create {}: {error}", folder.display()))?;
    }
    let digest = copy(&item.source, &target, stall, bytes_max)?;
    // A cached copy was verified when it was downloaded.
    if let Some(wanted) = item.sha256.as_ref().filter(|wanted| !item.cached && **wanted != digest) {
        return Err(format!("its SHA-256 is {digest}, expected {wanted}"));
    }
    if item.executable {
        fs::set_permissions(&target, Permissions::from_mode(EXECUTABLE))
            .map_err(|error| error.to_string())?;
    }
    match packing {
        Some(packing) => {
            unpack(&target, &packing, here).map_err(|error| format!("failed to unpack it: {error}"))
        }
        None => Ok(()),
    }
}

/// Copies or downloads `source` to `target` and returns its SHA-256.
fn copy(source: &str, target: &Path, stall: Duration, bytes_max: Option<u64>) -> Result<String, String> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .open(target)
        .map_err(|error| format!("failed to write {}: {error}", target.display()))?;
    let mut digest = Sha256::new();
    let mut room = bytes_max.unwrap_or(u64::MAX);
    let mut put = |piece: &[u8]| {
        room = room.checked_sub(piece.len() as u64).ok_or(TOO_LARGE)?;
        digest.update(piece);
        file.write_all(piece).map_err(|error| format!("failed to write {}: {error}", target.display()))
    };
    if source.starts_with('/') {
        // Open without blocking and accept only regular files: a FIFO may never deliver data, and a device may never
        // end.
        let opened = OpenOptions::new().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(source);
        let mut from = opened.map_err(|error| error.to_string())?;
        if !from.metadata().is_ok_and(|metadata| metadata.is_file()) {
            return Err("not a regular file".to_owned());
        }
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            match from.read(&mut piece).map_err(|error| error.to_string())? {
                0 => break,
                length => put(&piece[..length])?,
            }
        }
    } else {
        download(source, stall, put)?;
    }
    Ok(digest.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
}

fn download(
    address: &str,
    stall: Duration,
    mut put: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), String> {
    // Fails only if a provider is already installed.
    drop(rustls::crypto::ring::default_provider().install_default());
    let explain = |error: reqwest::Error| {
        let mut text = error.to_string();
        let mut cause = std::error::Error::source(&error);
        while let Some(error) = cause {
            text = format!("{text}: {error}");
            cause = error.source();
        }
        text
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| error.to_string())?.block_on(async {
        let builder = || reqwest::Client::builder().connect_timeout(stall).read_timeout(stall);
        // A host without CA certificates trusts no server but can still use plain HTTP.
        let client = builder().build().or_else(|_| builder().tls_certs_only([]).build()).map_err(explain)?;
        let response = client.get(address).send().await.map_err(explain)?;
        if !response.status().is_success() {
            return Err(format!("the server responded with {}", response.status()));
        }
        let mut pieces = response.bytes_stream();
        while let Some(piece) = pieces.next().await {
            put(&piece.map_err(explain)?)?;
        }
        Ok(())
    })
}
