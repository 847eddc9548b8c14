//! The files in a container's folder: what the agent and a supervising process tell each other. Owns their format; an unknown
//! one is refused with its number.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::confinement::Confinement;
use super::streams::Streams;
use super::view::View;

const FORMAT: u32 = 1;

const SPEC: &str = "spec";
const LOCK: &str = "lock";
const STARTED: &str = "started";
const STARTED_DRAFT: &str = "started.new";
const KILL: &str = "kill";
const EXIT: &str = "exit";
const EXIT_DRAFT: &str = "exit.new";
/// Longer than exit records are, but for the longest reasons.
const EXIT_BYTES: usize = 2048;

/// What to run. Written by the agent before it starts the supervising process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) container_id: String,
    /// The working directory; `stdout` and `stderr` are appended to there.
    pub(crate) sandbox: String,
    pub(crate) program: String,
    /// What the program sees as its own name, where it is not the program's path.
    pub(crate) name: Option<String>,
    pub(crate) arguments: Vec<String>,
    /// Added to what the supervising process itself has.
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) grace_ms: u64,
    /// It is to end when the agent ends: the supervising process finds that out by the end of its standard input.
    #[serde(default)]
    pub(crate) ends_with_agent: bool,
    #[serde(default)]
    pub(crate) confinement: Confinement,
    /// What the sandbox may take, if its agent minds.
    #[serde(default)]
    pub(crate) disk_bytes: Option<u64>,
    /// What the command sees of its host, if that is not all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) view: Option<View>,
    /// Where it reads and writes, if that is not nothing and two files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) streams: Option<Streams>,
    /// Folder of the container that this one is in, and ends with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) outer: Option<String>,
    /// The agent may have another command for the supervising process afterwards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) stays: bool,
}

impl Spec {
    /// Whether its supervising process needs no threads and no namespaces for it, and so is afterwards what it was before.
    pub(crate) fn is_plain(&self) -> bool {
        self.view.is_none() && self.streams.is_none() && self.outer.is_none()
    }
}

/// The control groups of a container; paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Groups {
    /// Those that its command enters.
    #[serde(default)]
    pub(crate) enter: Vec<String>,
    #[serde(default)]
    pub(crate) memory: Option<MemoryGroup>,
    /// Of version 2, with or without controllers: all of it can be killed at once.
    #[serde(default)]
    pub(crate) unified: Option<String>,
    /// Counts processes, and can keep more from beginning.
    #[serde(default)]
    pub(crate) pids: Option<String>,
}

/// The group that limits memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryGroup {
    pub(crate) folder: String,
    /// It is of version 2.
    pub(crate) unified: bool,
}

/// What a container used too much of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Excess {
    /// A port that it listened on and did not have; else what it used is disk or memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    /// Disk, or else memory.
    pub(crate) disk: bool,
    pub(crate) used_bytes: u64,
    pub(crate) allowed_bytes: u64,
}

/// The supervising process. Written by it before it starts the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Started {
    pub(crate) pid: i32,
    /// In clock ticks since boot: tells it from a later process with the same id.
    pub(crate) start_time: u64,
    /// If it has supervised other commands before this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) earlier: Option<Earlier>,
}

/// What of the life of a supervising process belongs to other commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Earlier {
    /// Since boot.
    pub(crate) until_ms: u64,
    /// On a processor: its own time and theirs.
    pub(crate) user_ms: u64,
    pub(crate) system_ms: u64,
}

/// A wish to end the command. Written by the agent before it sends SIGTERM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kill {
    pub(crate) grace_ms: u64,
    /// Why the agent ends it by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) excess: Option<Excess>,
}

/// The end. Nothing is started in a folder that has this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExitRecord {
    /// Raw wait status.
    Ended {
        status: i32,
        kill_asked: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        excess: Option<Excess>,
    },
    NotStarted {
        message: String,
        /// An agent wrote it that found nobody here: the command may still be started, elsewhere.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        left: bool,
    },
    /// Nobody saw the end; nothing of the command is left.
    Unseen { message: String },
}

#[derive(Serialize, Deserialize)]
struct Sealed<'a> {
    format: u32,
    /// Of the body as it is written. Earlier builds write none and pass over it.
    crc32c: Option<u32>,
    /// Name of the folder that it was written in. A folder that was passed on may have the records of its last container again after a loss of
    /// power.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    of: Option<String>,
    #[serde(borrow)]
    body: &'a RawValue,
}

/// Read before the rest, which may be anything in another format.
#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

fn encode<T: Serialize>(folder: Option<&Path>, body: &T) -> io::Result<Vec<u8>> {
    let body = serde_json::value::to_raw_value(body)?;
    let (crc32c, of) = (Some(checksum(&body)), folder.and_then(name_of).map(str::to_owned));
    Ok(serde_json::to_vec(&Sealed { format: FORMAT, crc32c, of, body: &body })?)
}

fn name_of(folder: &Path) -> Option<&str> {
    folder.file_name()?.to_str()
}

fn checksum(body: &RawValue) -> u32 {
    crc32c::crc32c(body.get().as_bytes())
}

fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let bytes = encode(path.parent(), value)?;
    // Over what is there: a file that is emptied first gives its room back and asks for it again, which may wait for the disk.
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    replace(&file, &bytes)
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
    let sealed = serde_json::from_slice::<Sealed>(&bytes);
    let format = match &sealed {
        Ok(sealed) => sealed.format,
        Err(_) => {
            serde_json::from_slice::<FormatOnly>(&bytes).map_err(|error| invalid(error.to_string()))?.format
        }
    };
    if format != FORMAT {
        let file = path.display();
        return Err(invalid(format!("{file} is of format {format}, this build reads format {FORMAT}")));
    }
    let sealed = sealed.map_err(|error| invalid(error.to_string()))?;
    if sealed.of.is_some_and(|of| path.parent().and_then(name_of) != Some(&of)) {
        return Ok(None);
    }
    if sealed.crc32c.is_some_and(|written| written != checksum(sealed.body)) {
        return Err(invalid(format!("{} is damaged: its checksum is wrong", path.display())));
    }
    serde_json::from_str(sealed.body.get()).map(Some).map_err(|error| invalid(error.to_string()))
}

pub(crate) fn write_spec(folder: &Path, spec: &Spec) -> io::Result<()> {
    write(&folder.join(SPEC), spec)
}

pub(crate) fn read_spec(folder: &Path) -> io::Result<Spec> {
    read(&folder.join(SPEC))?.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no specification"))
}

/// Whole at any moment, but a loss of power may lose it: then the process is gone as well.
pub(crate) fn write_started(folder: &Path, started: Started) -> io::Result<()> {
    let draft = folder.join(STARTED_DRAFT);
    write(&draft, &started)?;
    fs::rename(draft, folder.join(STARTED))
}

pub(crate) fn read_started(folder: &Path) -> io::Result<Option<Started>> {
    read(&folder.join(STARTED))
}

pub(crate) fn write_kill(folder: &Path, kill: Kill) -> io::Result<()> {
    let draft = folder.join("kill.new");
    write(&draft, &kill)?;
    fs::rename(draft, folder.join(KILL))
}

pub(crate) fn read_kill(folder: &Path) -> io::Result<Option<Kill>> {
    read(&folder.join(KILL))
}

/// Makes sure that whoever holds this lock has room for an exit record, even if the command fills the disk.
pub(crate) fn reserve_exit(lock: &File) -> io::Result<()> {
    lock.write_all_at(&[b' '; EXIT_BYTES], 0)
}

/// Whole at any moment, but a loss of power may take it back or leave half of it: to wait for the disk would cost more than the command does.
pub(crate) fn write_exit(folder: &Path, exit: &ExitRecord) -> io::Result<()> {
    write_reserved_exit(folder, &open_lock(folder)?, exit)
}

/// Likewise for whoever has the lock open: the record goes into that file, where there is room for it, and only then it gets its second name.
pub(crate) fn write_reserved_exit(folder: &Path, lock: &File, exit: &ExitRecord) -> io::Result<()> {
    let mut bytes = encode(Some(folder), exit)?;
    // Over whatever somebody wrote there who did not come to the name. Spaces behind a record say nothing.
    bytes.resize(bytes.len().max(EXIT_BYTES), b' ');
    replace(lock, &bytes)?;
    fs::hard_link(folder.join(LOCK), folder.join(EXIT)).or_else(|_| {
        // Half a record has the name since a loss of power, or this file system knows no second names.
        let draft = folder.join(EXIT_DRAFT);
        write(&draft, exit)?;
        fs::rename(draft, folder.join(EXIT))
    })
}

pub(crate) fn read_exit(folder: &Path) -> io::Result<Option<ExitRecord>> {
    read(&folder.join(EXIT))
}

/// Makes the folder of a container that has ended that of one which has not begun. No file is made or freed: that is what takes long.
///
/// # Errors
/// Whatever the operating system refuses. The folder has its old name then.
pub(crate) fn pass_on(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from.join(STARTED), from.join(STARTED_DRAFT))?;
    fs::remove_file(from.join(EXIT))?;
    fs::rename(from, to)
}

/// Removes the folder of a container.
///
/// # Errors
/// Whatever the operating system refuses; that there is no folder is none.
pub(crate) fn remove(folder: &Path) -> io::Result<()> {
    remove_spec(folder)?;
    unless_missing(fs::remove_dir_all(folder))
}

/// Removes the specification: a supervising process that comes late finds nothing to start.
///
/// # Errors
/// Whatever the operating system refuses; that there is none is none.
pub(crate) fn remove_spec(folder: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(folder.join(SPEC)))
}

fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Waits until nobody supervises the container any more. Blocking, however long that takes.
///
/// # Errors
/// Whatever the operating system refuses.
pub(crate) fn await_end(folder: &Path) -> io::Result<()> {
    File::open(folder.join(LOCK))?.lock_shared()
}

/// Takes the folder for this process, or returns `None` if a living supervising process holds it. The kernel gives it back
/// when the process ends, however it ends.
///
/// # Errors
/// Whatever the operating system refuses.
pub(crate) fn try_lock(folder: &Path) -> io::Result<Option<File>> {
    let file = open_lock(folder)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn open_lock(folder: &Path) -> io::Result<File> {
    File::options().create(true).truncate(false).write(true).open(folder.join(LOCK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_survive_and_an_unknown_format_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        assert_eq!(read_exit(folder).unwrap(), None);
        let exit = ExitRecord::Ended { status: 9, kill_asked: true, excess: None };
        write_exit(folder, &exit).unwrap();
        assert_eq!(read_exit(folder).unwrap(), Some(exit));
        fs::write(folder.join(EXIT), r#"{"format":5,"anything":1}"#).unwrap();
        assert!(read_exit(folder).unwrap_err().to_string().contains("format 5"));
        fs::write(folder.join(EXIT), "garbage").unwrap();
        assert!(read_exit(folder).is_err());
    }

    #[test]
    fn a_failure_does_not_become_a_success_by_one_bit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(EXIT);
        write_exit(folder.path(), &ExitRecord::Ended { status: 1, kill_asked: false, excess: None }).unwrap();
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(r#""status":1"#, r#""status":0"#))
            .unwrap();
        assert!(read_exit(folder.path()).unwrap_err().to_string().contains("checksum"));
    }

    /// As the first build wrote them. A supervising process outlives its agent and may be of an earlier build, or of a later one.
    #[test]
    fn records_of_the_first_build_are_read() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let put = |file: &str, text: &str| fs::write(folder.join(file), text).unwrap();
        put(
            SPEC,
            r#"{"format":1,"body":{"container_id":"c","sandbox":"/s","program":"sh","name":"t","arguments":["-c","true"],"environment":[["A","1"]],"grace_ms":3000}}"#,
        );
        put(STARTED, r#"{"format":1,"body":{"pid":7,"start_time":99}}"#);
        put(KILL, r#"{"format":1,"body":{"grace_ms":5}}"#);
        put(EXIT, r#"{"format":1,"body":{"Ended":{"status":256,"kill_asked":false}}}"#);
        let spec = Spec {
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
            view: None,
            streams: None,
            outer: None,
            stays: false,
        };
        assert_eq!(read_spec(folder).unwrap(), spec);
        assert_eq!(read_started(folder).unwrap(), Some(Started { pid: 7, start_time: 99, earlier: None }));
        assert_eq!(read_kill(folder).unwrap(), Some(Kill { grace_ms: 5, excess: None }));
        let ended = ExitRecord::Ended { status: 256, kill_asked: false, excess: None };
        assert_eq!(read_exit(folder).unwrap(), Some(ended));
    }

    #[test]
    fn a_record_of_a_newer_build_is_refused_by_file_and_number_and_stays() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(EXIT);
        let newer = r#"{"format":2,"body":{"Vanished":{}}}"#;
        fs::write(&path, newer).unwrap();
        let error = read_exit(folder.path()).unwrap_err().to_string();
        assert_eq!(error, format!("{} is of format 2, this build reads format 1", path.display()));
        assert_eq!(fs::read_to_string(&path).unwrap(), newer);
    }

    #[test]
    fn an_exit_record_is_whole_whatever_was_written_before() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let lock = try_lock(folder).unwrap().unwrap();
        reserve_exit(&lock).unwrap();
        // Of one who was killed before the record had its name.
        lock.write_all_at(&[b'x'; 2 * EXIT_BYTES], 0).unwrap();
        assert_eq!(read_exit(folder).unwrap(), None);
        let ended = ExitRecord::Ended { status: 0, kill_asked: false, excess: None };
        write_reserved_exit(folder, &lock, &ended).unwrap();
        assert_eq!(read_exit(folder).unwrap(), Some(ended));
        assert!(try_lock(folder).unwrap().is_none(), "it is held still");
        // Another one takes its place, as after half a record.
        let long = ExitRecord::Unseen { message: "m".repeat(3 * EXIT_BYTES) };
        write_exit(folder, &long).unwrap();
        assert_eq!(read_exit(folder).unwrap(), Some(long));
    }

    #[test]
    fn a_folder_has_one_holder() {
        let folder = tempfile::tempdir().unwrap();
        let held = try_lock(folder.path()).unwrap();
        assert!(held.is_some());
        assert!(try_lock(folder.path()).unwrap().is_none());
        drop(held);
        assert!(try_lock(folder.path()).unwrap().is_some());
    }

    #[test]
    fn a_folder_that_is_passed_on_says_nothing_of_its_last_container_even_after_a_loss_of_power() {
        let all = tempfile::tempdir().unwrap();
        let [first, second, third] = ["1", "2", "3"].map(|name| all.path().join(name));
        let run = |folder: &Path, pid| {
            let started = Started { pid, start_time: 1, earlier: None };
            write_started(folder, started).unwrap();
            assert_eq!(read_started(folder).unwrap(), Some(started));
            write_exit(folder, &ExitRecord::Ended { status: 0, kill_asked: false, excess: None }).unwrap();
        };
        let said = |folder: &Path| (read_started(folder).unwrap(), read_exit(folder).unwrap());
        fs::create_dir(&first).unwrap();
        run(&first, 1_000_000);
        pass_on(&first, &second).unwrap();
        assert_eq!(said(&second), (None, None));
        run(&second, 2);
        // Only the new name has reached the disk.
        fs::rename(&second, &third).unwrap();
        assert_eq!(said(&third), (None, None));
    }
}
