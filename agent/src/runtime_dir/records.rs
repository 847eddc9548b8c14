//! Record files in a container's runtime directory, through which the agent and the shim communicate. Defines their
//! format. A record of an unknown format version is rejected with an error that names the version.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tepui_agent_core::{ExceededLimit, LimitedResource};
use tepui_std_ext::fs::{AtomicWrite, Durability, ExistingTemp};
use tepui_std_ext::tree::remove_tree;

use super::secrets;
use super::spec::ContainerSpec;
use crate::error::shortage::retry_io;
use crate::file_lock::FileLock;

const FORMAT_VERSION: u32 = 1;

const SPEC: &str = "spec";
const LOCK: &str = "lock";
const STARTED: &str = "started";
/// The temporary file that [`replace_record`] uses for [`STARTED`].
const STARTED_TEMP: &str = "started.new";
const DISK_USAGE: &str = "disk_usage";
const MEMORY_REQUEST: &str = "memory_request";
const KILL: &str = "kill";
const EXIT: &str = "exit";
/// Space reserved for an exit record; enough for all but the longest messages.
const EXIT_BYTES: usize = 2048;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExceededLimitRecord {
    /// An unallocated port that it listened on. If `None`, it exceeded its disk or memory limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    /// `true` for disk, `false` for memory.
    pub(crate) disk: bool,
    /// It was killed because persistent volumes need the space, whatever its own limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) threatens_volumes: bool,
    /// What its host was short of, if that is why it was killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shortage: Option<HostResource>,
    /// Counts, for a shortage of inodes or process IDs.
    pub(crate) used_bytes: u64,
    pub(crate) allowed_bytes: u64,
}

impl ExceededLimitRecord {
    /// Returns whether the kill serves its purpose only if the container's files are deleted.
    pub(crate) fn needs_files_deleted(&self) -> bool {
        self.threatens_volumes || self.shortage.is_some_and(HostResource::is_held_by_files)
    }
}

impl From<ExceededLimitRecord> for ExceededLimit {
    fn from(record: ExceededLimitRecord) -> Self {
        let ExceededLimitRecord { used_bytes, allowed_bytes, .. } = record;
        let resource = match (record.port, record.shortage) {
            (Some(port), _) => LimitedResource::Port(port),
            _ if record.threatens_volumes => LimitedResource::VolumeSpace,
            (_, Some(HostResource::DiskSpace)) => LimitedResource::HostDiskSpace,
            (_, Some(HostResource::Inodes)) => LimitedResource::HostInodes,
            (_, Some(HostResource::Memory)) if used_bytes > allowed_bytes => LimitedResource::HostMemory,
            (_, Some(HostResource::Memory)) => LimitedResource::HostOutOfMemory,
            (_, Some(HostResource::Pids)) => LimitedResource::HostPids,
            (_, None) if record.disk => LimitedResource::Disk,
            (_, None) => LimitedResource::Memory,
        };
        Self { resource, used_bytes, allowed_bytes }
    }
}

/// A resource that tasks share with the servers of their host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum HostResource {
    DiskSpace,
    Inodes,
    Memory,
    Pids,
}

impl HostResource {
    pub(crate) const ALL: [Self; 4] = [Self::DiskSpace, Self::Inodes, Self::Memory, Self::Pids];

    /// Returns whether the resource stays in use after its container has terminated.
    pub(crate) fn is_held_by_files(self) -> bool {
        matches!(self, Self::DiskSpace | Self::Inodes)
    }
}

/// Identity of the shim, which writes this record before starting the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartRecord {
    pub(crate) pid: i32,
    /// In clock ticks since boot. Distinguishes the shim from a later process with the same PID.
    pub(crate) start_time: u64,
    /// Set if the shim has run other commands before this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) earlier: Option<PriorUsage>,
}

/// The part of a shim's lifetime and CPU time that belongs to earlier commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PriorUsage {
    /// When the current command took over, in milliseconds since boot.
    pub(crate) until_ms: u64,
    /// CPU time of the shim and its earlier commands.
    pub(crate) user_ms: u64,
    pub(crate) system_ms: u64,
}

/// A request to kill the command. The agent writes it before sending SIGTERM to the shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KillRecord {
    pub(crate) grace_ms: u64,
    /// The exceeded limit, if that is why the agent kills the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "excess")]
    pub(crate) exceeded: Option<ExceededLimitRecord>,
}

/// How a container terminated. No command is started in a directory that has this record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExitRecord {
    /// The command exited; `status` is its raw wait status.
    Ended {
        status: i32,
        #[serde(rename = "kill_asked")]
        kill_requested: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "excess")]
        exceeded: Option<ExceededLimitRecord>,
    },
    NotStarted {
        message: String,
        /// Written by a recovering agent that found no shim here, so the command may still be started in another
        /// container.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        #[serde(rename = "left")]
        abandoned: bool,
    },
    /// The exit was not observed. No process of the command is left.
    #[serde(rename = "Unseen")]
    Unobserved { message: String },
}

#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    format: u32,
    /// Checksum of the body as written. Older versions neither write nor check it.
    crc32c: Option<u32>,
    /// Name of the directory that the record was written in. After a power loss, a reused directory may again contain
    /// the records of its previous container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "of")]
    dir_name: Option<String>,
    #[serde(borrow)]
    body: &'a RawValue,
}

/// Reads only the format version, since the other fields may differ in another version.
#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

fn encode<T: Serialize>(dir: Option<&Path>, body: &T) -> io::Result<Vec<u8>> {
    let body = serde_json::value::to_raw_value(body)?;
    let crc32c = Some(checksum(&body));
    let name = dir.and_then(dir_name).map(str::to_owned);
    Ok(serde_json::to_vec(&Envelope { format: FORMAT_VERSION, crc32c, dir_name: name, body: &body })?)
}

fn dir_name(dir: &Path) -> Option<&str> {
    dir.file_name()?.to_str()
}

fn checksum(body: &RawValue) -> u32 {
    crc32c::crc32c(body.get().as_bytes())
}

fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let bytes = encode(path.parent(), value)?;
    // Overwrite in place: truncating first would free and reallocate blocks, which may wait for the disk.
    let file = File::options().create(true).truncate(false).write(true).mode(0o600).open(path)?;
    replace(&file, &bytes)
}

/// Replaces a record atomically, without waiting for the disk.
fn replace_record<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    AtomicWrite::new(path)
        .existing_temp(ExistingTemp::Overwrite)
        .mode(0o600)
        .durability(Durability::Volatile)
        .write(&encode(path.parent(), value)?)
}

fn replace(file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, 0)?;
    if file.metadata()?.len() > bytes.len() as u64 {
        file.set_len(bytes.len() as u64)?;
    }
    Ok(())
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    let envelope = serde_json::from_slice::<Envelope>(&bytes);
    let format = match &envelope {
        Ok(envelope) => envelope.format,
        Err(_) => {
            serde_json::from_slice::<FormatOnly>(&bytes).map_err(|error| invalid(error.to_string()))?.format
        }
    };
    if format != FORMAT_VERSION {
        let file = path.display();
        return Err(invalid(format!(
            "{file} is of format {format}, this build reads format {FORMAT_VERSION}"
        )));
    }

    let envelope = envelope.map_err(|error| invalid(error.to_string()))?;
    if envelope.dir_name.is_some_and(|name| path.parent().and_then(dir_name) != Some(&name)) {
        return Ok(None);
    }
    if envelope.crc32c.is_some_and(|written| written != checksum(envelope.body)) {
        return Err(invalid(format!("{} is corrupt: checksum mismatch", path.display())));
    }

    serde_json::from_str(envelope.body.get()).map(Some).map_err(|error| invalid(error.to_string()))
}

pub(crate) fn write_spec(dir: &Path, spec: &ContainerSpec) -> io::Result<()> {
    write(&dir.join(SPEC), spec)
}

pub(crate) fn read_spec(dir: &Path) -> io::Result<ContainerSpec> {
    read(&dir.join(SPEC))?
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the container has no spec file"))
}

/// Writes the record atomically but not durably. If a power loss drops it, the process is gone too.
pub(crate) fn write_started(dir: &Path, started: StartRecord) -> io::Result<()> {
    replace_record(&dir.join(STARTED), &started)
}

pub(crate) fn read_started(dir: &Path) -> io::Result<Option<StartRecord>> {
    read(&dir.join(STARTED))
}

pub(crate) fn write_kill(dir: &Path, kill: KillRecord) -> io::Result<()> {
    replace_record(&dir.join(KILL), &kill)
}

pub(crate) fn read_kill(dir: &Path) -> io::Result<Option<KillRecord>> {
    read(&dir.join(KILL))
}

pub(crate) fn write_disk_usage(dir: &Path, bytes: u64) -> io::Result<()> {
    replace_record(&dir.join(DISK_USAGE), &bytes)
}

pub(crate) fn read_disk_usage(dir: &Path) -> io::Result<Option<u64>> {
    read(&dir.join(DISK_USAGE))
}

/// Records an executor's memory request if it is its highest so far. The kernel's peak usage also covers its whole run.
pub(crate) fn raise_memory_request(dir: &Path, bytes: u64) -> io::Result<()> {
    if read_memory_request(dir).is_some_and(|highest| highest >= bytes) {
        return Ok(());
    }
    replace_record(&dir.join(MEMORY_REQUEST), &bytes)
}

pub(crate) fn read_memory_request(dir: &Path) -> Option<u64> {
    read(&dir.join(MEMORY_REQUEST)).ok()?
}

/// Reserves space for the exit record in the lock file, so that it can be written even if the command fills the disk.
pub(crate) fn reserve_exit(lock: &File) -> io::Result<()> {
    lock.write_all_at(&[b' '; EXIT_BYTES], 0)
}

/// Writes the exit record atomically but not durably: a power loss may drop or tear it. An fsync would cost more than a
/// short command does.
pub(crate) fn write_exit(dir: &Path, exit: &ExitRecord) -> io::Result<()> {
    write_reserved_exit(dir, &open_lock(dir)?, exit)
}

/// Like `write_exit`, for a caller that has the lock file open. Writes the record into the space reserved there, then
/// hard-links the file as `exit`.
pub(crate) fn write_reserved_exit(dir: &Path, lock: &File, exit: &ExitRecord) -> io::Result<()> {
    secrets::remove(dir);

    let mut bytes = encode(Some(dir), exit)?;
    // Overwrite anything left by a writer that died before linking. Trailing spaces are ignored by the parser.
    bytes.resize(bytes.len().max(EXIT_BYTES), b' ');
    replace(lock, &bytes)?;

    fs::hard_link(dir.join(LOCK), dir.join(EXIT)).or_else(|_| {
        // A torn record from a power loss has that name, or the file system does not support hard links.
        replace_record(&dir.join(EXIT), exit)
    })
}

pub(crate) fn read_exit(dir: &Path) -> io::Result<Option<ExitRecord>> {
    read(&dir.join(EXIT))
}

/// Turns the runtime directory of a terminated container into that of a new one. It avoids creating or freeing inodes,
/// which is the slow part.
///
/// # Errors
/// Any I/O error. The directory then keeps its old name.
pub(crate) fn transfer(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from.join(STARTED), from.join(STARTED_TEMP))?;
    fs::remove_file(from.join(EXIT))?;
    fs::rename(from, to)
}

/// Removes the runtime directory of a container.
///
/// # Errors
/// Any I/O error, except that the directory does not exist.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    remove_spec(dir)?;
    ignore_not_found(remove_tree(dir))
}

/// Removes the spec, so that a late shim finds nothing to start.
///
/// # Errors
/// Any I/O error, except that the spec does not exist.
pub(crate) fn remove_spec(dir: &Path) -> io::Result<()> {
    secrets::remove(dir);
    ignore_not_found(fs::remove_file(dir.join(SPEC)))
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Waits until the container's shim has released its lock. Blocks without a timeout.
pub(crate) fn wait_for_unlock(dir: &Path) -> io::Result<()> {
    File::open(dir.join(LOCK))?.lock_shared()
}

/// Locks the runtime directory, or returns `None` if a live shim holds the lock. The kernel releases the lock when the
/// process exits for any reason.
pub(crate) fn try_lock(dir: &Path) -> io::Result<Option<FileLock>> {
    FileLock::try_acquire(open_lock(dir)?)
}

/// Returns the runtime directories of any agent whose lock a visible process has open. Blocking.
pub(crate) fn list_dirs_with_open_lock() -> Vec<PathBuf> {
    let list = |dir: PathBuf| retry_io(|| fs::read_dir(&dir)).into_iter().flatten().filter_map(Result::ok);
    let descriptors = list(PathBuf::from("/proc")).flat_map(|process| list(process.path().join("fd")));
    let files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());

    // The kernel appends " (deleted)" to the name of a file that was removed.
    let locks = files.filter(|file| file.ends_with(LOCK));
    locks.filter_map(|lock| lock.parent().map(Path::to_owned)).collect()
}

fn open_lock(dir: &Path) -> io::Result<File> {
    File::options().create(true).truncate(false).write(true).open(dir.join(LOCK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime_dir::spec::Confinement;

    #[test]
    fn records_round_trip_and_an_unknown_format_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(read_exit(dir).unwrap(), None);
        let exit = ExitRecord::Ended { status: 9, kill_requested: true, exceeded: None };
        write_exit(dir, &exit).unwrap();
        assert_eq!(read_exit(dir).unwrap(), Some(exit));
        fs::write(dir.join(EXIT), r#"{"format":5,"anything":1}"#).unwrap();
        assert!(read_exit(dir).unwrap_err().to_string().contains("format 5"));
        fs::write(dir.join(EXIT), "garbage").unwrap();
        assert!(read_exit(dir).is_err());
    }

    #[test]
    fn a_flipped_bit_in_the_exit_status_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(EXIT);
        write_exit(dir.path(), &ExitRecord::Ended { status: 1, kill_requested: false, exceeded: None })
            .unwrap();
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(r#""status":1"#, r#""status":0"#))
            .unwrap();
        assert!(read_exit(dir.path()).unwrap_err().to_string().contains("checksum"));
    }

    /// Records as the first version wrote them. A shim outlives its agent and may be of an older or a newer version.
    #[test]
    fn records_of_the_first_build_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let put = |file: &str, text: &str| fs::write(dir.join(file), text).unwrap();
        put(
            SPEC,
            r#"{"format":1,"body":{"container_id":"c","sandbox":"/s","program":"sh","name":"t","arguments":["-c","true"],"environment":[["A","1"]],"grace_ms":3000}}"#,
        );
        put(STARTED, r#"{"format":1,"body":{"pid":7,"start_time":99}}"#);
        put(KILL, r#"{"format":1,"body":{"grace_ms":5}}"#);
        put(EXIT, r#"{"format":1,"body":{"Ended":{"status":256,"kill_asked":false}}}"#);
        let spec = ContainerSpec {
            stop_signal: None,
            failure_hint: None,
            log_links: Vec::new(),
            container_id: "c".to_owned(),
            sandbox: "/s".to_owned(),
            program: "sh".to_owned(),
            name: Some("t".to_owned()),
            arguments: vec!["-c".to_owned(), "true".to_owned()],
            environment: vec![("A".to_owned(), "1".to_owned())],
            grace_ms: 3_000,
            ends_with_agent: false,
            confinement: Confinement::default(),
            disk_bytes: None,
            namespaces: None,
            streams: None,
            parent_dir: None,
            resolver_files: Vec::new(),
            reuse_shim: false,
        };
        assert_eq!(read_spec(dir).unwrap(), spec);
        assert_eq!(read_started(dir).unwrap(), Some(StartRecord { pid: 7, start_time: 99, earlier: None }));
        assert_eq!(read_kill(dir).unwrap(), Some(KillRecord { grace_ms: 5, exceeded: None }));
        let ended = ExitRecord::Ended { status: 256, kill_requested: false, exceeded: None };
        assert_eq!(read_exit(dir).unwrap(), Some(ended));
    }

    #[test]
    fn a_record_of_a_newer_format_is_rejected_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(EXIT);
        let newer = r#"{"format":2,"body":{"Vanished":{}}}"#;
        fs::write(&path, newer).unwrap();
        let error = read_exit(dir.path()).unwrap_err().to_string();
        assert_eq!(error, format!("{} is of format 2, this build reads format 1", path.display()));
        assert_eq!(fs::read_to_string(&path).unwrap(), newer);
    }

    #[test]
    fn an_exit_record_overwrites_any_previous_content() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let lock = try_lock(dir).unwrap().unwrap();
        reserve_exit(lock.file()).unwrap();
        // Left by a shim that was killed before it linked the record.
        lock.file().write_all_at(&[b'x'; 2 * EXIT_BYTES], 0).unwrap();
        assert_eq!(read_exit(dir).unwrap(), None);
        let ended = ExitRecord::Ended { status: 0, kill_requested: false, exceeded: None };
        write_reserved_exit(dir, lock.file(), &ended).unwrap();
        assert_eq!(read_exit(dir).unwrap(), Some(ended));
        assert!(try_lock(dir).unwrap().is_none(), "the lock must still be held");
        // A second record replaces the first, as it would a torn one.
        let long = ExitRecord::Unobserved { message: "m".repeat(3 * EXIT_BYTES) };
        write_exit(dir, &long).unwrap();
        assert_eq!(read_exit(dir).unwrap(), Some(long));
    }

    #[test]
    fn the_directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let lock = try_lock(dir.path()).unwrap();
        assert!(lock.is_some());
        assert!(try_lock(dir.path()).unwrap().is_none());
        drop(lock);
        assert!(try_lock(dir.path()).unwrap().is_some());
    }

    #[test]
    fn a_reused_directory_shows_no_old_records_even_after_a_power_loss() {
        let root = tempfile::tempdir().unwrap();
        let [first, second, third] = ["1", "2", "3"].map(|name| root.path().join(name));
        let run = |dir: &Path, pid| {
            let started = StartRecord { pid, start_time: 1, earlier: None };
            write_started(dir, started).unwrap();
            assert_eq!(read_started(dir).unwrap(), Some(started));
            write_exit(dir, &ExitRecord::Ended { status: 0, kill_requested: false, exceeded: None }).unwrap();
        };
        let read_records = |dir: &Path| (read_started(dir).unwrap(), read_exit(dir).unwrap());
        fs::create_dir(&first).unwrap();
        run(&first, 1_000_000);
        transfer(&first, &second).unwrap();
        assert_eq!(read_records(&second), (None, None));
        run(&second, 2);
        // Simulates a power loss in which only the rename reached the disk.
        fs::rename(&second, &third).unwrap();
        assert_eq!(read_records(&third), (None, None));
    }

    #[test]
    fn the_highest_memory_request_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_memory_request(dir.path()), None);

        for (bytes, highest) in [(100, 100), (900, 900), (200, 900)] {
            raise_memory_request(dir.path(), bytes).unwrap();
            assert_eq!(read_memory_request(dir.path()), Some(highest));
        }
    }
}
