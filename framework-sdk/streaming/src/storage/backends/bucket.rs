//! Client for an S3 or S3-compatible bucket, with credential loading and retries.
//!
//! Calls block, like file I/O. The bucket needs no commit logic: object names are unique, and the register determines
//! which objects are part of the state.

mod config;
mod connector;
mod error;
mod listing;
mod object_reader;
mod request;
mod upload;

use std::io::{self, Cursor, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path as Key;
use object_store::{Error, GetResult, ObjectStore, ObjectStoreExt, PutMode};
use reqwest::StatusCode;
use tepui_sdk::backoff::Backoff;
use tepui_std_ext::sync::lock;
use tokio::runtime::{Builder, Runtime};
use tracing::warn;

use super::Backend;
use crate::language::digest::hex_sha256;
use crate::language::job::{BucketConfig, BucketUse};
use crate::storage::stall::{StallReason, StallTracker};
use crate::storage::{Disk, FileFault, StoredFile};

use config::{S3Client, read_environment};
use error::{BucketError, root_cause};
use listing::Depth;
pub(crate) use listing::{ListedObject, PageStart};
pub(crate) use object_reader::ObjectReader;

/// How long any process but a driver retries. A slot may succeed on another agent, and a user wants to see the error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a server may send nothing, before or within a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// A write times out after [`RESPONSE_TIMEOUT`] plus the time its bytes take at this rate.
const MIN_BYTES_PER_SECOND: u64 = 100_000;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Why a bucket is not accessible.
pub(crate) struct AccessFailure {
    pub(crate) message: String,
    /// The server rejected what the job file names, so another host would fare no better.
    pub(crate) is_rejected: bool,
}

/// The result of [`Bucket::copy_if_absent`].
pub(crate) enum CopyOutcome {
    Copied,
    TargetExists,
    SourceMissing,
    SourceCorrupt,
}

/// A blocking S3 client that retries. Paths are full URIs: `s3://bucket/key`.
pub(crate) struct Bucket {
    pub(crate) config: Arc<BucketConfig>,
    /// Rebuilt after each failure, so that credentials can be rotated while a job runs.
    client: Mutex<Option<S3Client>>,
    stalls: OnceLock<StallTracker>,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.config.fmt(f)
    }
}

impl Bucket {
    /// Creates a client without connecting.
    pub(crate) fn new(config: Arc<BucketConfig>) -> Self {
        Self { config, client: Mutex::default(), stalls: OnceLock::new() }
    }

    /// Lists `dir` without retrying, so that a command reports a wrong setting at once.
    pub(crate) fn check_access(&self, dir: &Path) -> Result<(), AccessFailure> {
        let key = object_key(dir)
            .map_err(|error| AccessFailure { message: error.to_string(), is_rejected: true })?;
        let list = |client| block_on(listing::request_page(client, key, Depth::Children, PageStart::First));
        let Err(error) = self.client().and_then(list) else { return Ok(()) };

        let is_rejected = match error.status() {
            Some(StatusCode::NOT_FOUND) => self.config.endpoint.is_some(),
            Some(StatusCode::FORBIDDEN) => self.config.credentials_file.is_some(),
            _ => false,
        };
        Err(AccessFailure { message: error.explain(self.config.used_as), is_rejected })
    }

    /// Writes an object, replacing any existing one.
    pub(crate) fn put(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let content = Bytes::copy_from_slice(content);
        self.with_retries(path, async move |client, key| {
            write(&client, &key, content, PutMode::Overwrite).await
        })
    }

    /// Writes an object unless it already exists.
    pub(crate) fn put_if_absent(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let content = Bytes::copy_from_slice(content);
        self.with_retries(path, async move |client, key| create(&client, &key, content).await.map(drop))
    }

    /// Copies an object through this process, if it has the expected hash and `to` does not exist.
    ///
    /// Each attempt reads `from` again. So once it is deleted, a process that was cut off does not bring back a copy
    /// that a reader has consumed and removed.
    pub(crate) fn copy_if_absent(&self, from: &Path, to: &Path, sha256: &str) -> io::Result<CopyOutcome> {
        let source = object_key(from)?;
        let sha256 = sha256.to_owned();
        self.with_retries(to, async move |client, target| {
            let Ok(content) = download(&client, &source).await? else {
                return Ok(CopyOutcome::SourceMissing);
            };
            if hex_sha256(&content) != sha256 {
                return Ok(CopyOutcome::SourceCorrupt);
            }

            let is_new = create(&client, &target, content).await?;
            Ok(if is_new { CopyOutcome::Copied } else { CopyOutcome::TargetExists })
        })
    }

    /// Reads an object. Fails with `NotFound` if it does not exist.
    pub(crate) fn get(&self, path: &Path) -> io::Result<Bytes> {
        self.with_retries(path, async |client, key| download(&client, &key).await)?
    }

    /// Reads a range, which must not be empty. Fails with `NotFound` if the object does not exist.
    pub(crate) fn read_range(&self, path: &Path, range: std::ops::Range<u64>) -> io::Result<Bytes> {
        let part =
            self.with_retries(path, async move |client, key| client.get_range(&key, range, None).await)?;
        part.map(|part| part.content).ok_or_else(|| io::Error::new(ErrorKind::NotFound, "no such object"))
    }

    /// Returns the size of an object in bytes. Fails with `NotFound` if it does not exist.
    fn object_size(&self, path: &Path) -> io::Result<u64> {
        // Use GET, because a HEAD response does not distinguish a missing key from a missing bucket.
        self.with_retries(path, async |client, key| {
            let response = within_timeout(client.store.get(&key)).await?;
            Ok(if_present(response.map(|object| object.meta.size))?)
        })?
    }

    /// Deletes objects, up to 1000 per request. Missing objects are ignored.
    fn delete_objects(&self, dir: &Path, names: &[String]) -> io::Result<()> {
        let keys = names.iter().map(|name| object_key(&dir.join(name))).collect::<io::Result<Vec<_>>>()?;
        self.with_retries(dir, async move |client, _| {
            let mut deleted = client.store.delete_stream(stream::iter(keys).map(Ok).boxed());
            while within_timeout(deleted.try_next()).await??.is_some() {}
            Ok(())
        })
    }

    /// Retries `request`, which must be idempotent, until it succeeds or the retry timeout expires.
    fn with_retries<T, F>(
        &self,
        path: &Path,
        request: impl FnOnce(S3Client, Key) -> F + Clone,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BucketError>> + Send + 'static,
    {
        let key = object_key(path)?;
        let started_at = Instant::now();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut is_logged = false;

        let stalls = self.stalls.get();
        let (stall_reason, subject) = match self.config.used_as {
            BucketUse::Checkpoint | BucketUse::Backup => (StallReason::Bucket, String::new()),
            BucketUse::Source => (StallReason::Source, format!("{}: ", path.display())),
            // Files are published concurrently, so their names would make the status change all the time.
            BucketUse::Sink => (StallReason::Sink, format!("s3://{}: ", self.config.bucket)),
        };
        if let Some(stalls) = stalls {
            stalls.begin(stall_reason);
        }

        loop {
            let reason = match self.client().and_then(|client| block_on(request.clone()(client, key.clone())))
            {
                Ok(response) => {
                    if let Some(stalls) = stalls {
                        stalls.set(stall_reason, None);
                    }
                    return Ok(response);
                }
                Err(error) => error.explain(self.config.used_as),
            };

            *lock(&self.client) = None;
            if let Some(stalls) = stalls {
                stalls.set(stall_reason, Some(&format!("{subject}{reason}")));
            } else if started_at.elapsed() >= RETRY_TIMEOUT {
                return Err(io::Error::new(ErrorKind::TimedOut, reason));
            }

            if !is_logged {
                warn!(?path, reason, "bucket request failed; retrying");
                is_logged = true;
            }
            std::thread::sleep(backoff.next(rand::random()));
        }
    }

    fn client(&self) -> Result<S3Client, BucketError> {
        let mut cached = lock(&self.client);
        match &*cached {
            Some(client) => Ok(client.clone()),
            None => Ok(cached.insert(self.config.build_client(&read_environment())?).clone()),
        }
    }
}

impl Backend for Bucket {
    fn open(&self, path: &Path) -> Result<StoredFile, FileFault> {
        Ok(Box::new(Cursor::new(self.get(path).map_err(FileFault::io("open", path))?)))
    }

    fn length(&self, path: &Path) -> Result<u64, FileFault> {
        self.object_size(path).map_err(FileFault::io("stat", path))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, FileFault> {
        self.list_children(dir).map_err(FileFault::io("read directory", dir))
    }

    fn write_new(&self, _disk: Disk, path: &Path, content: &[u8]) -> Result<(), FileFault> {
        self.put(path, content).map_err(FileFault::io("write", path))
    }

    fn write_if_absent(&self, _disk: Disk, path: &Path, content: &[u8]) -> Result<(), FileFault> {
        self.put_if_absent(path, content).map_err(FileFault::io("write", path))
    }

    fn truncate(&self, path: &Path) -> Result<(), FileFault> {
        self.put(path, b"").map_err(FileFault::io("truncate", path))
    }

    fn remove(&self, dir: &Path, names: &[String]) -> Result<(), FileFault> {
        self.delete_objects(dir, names).map_err(FileFault::io("remove files in", dir))
    }

    fn retry_forever(&self, stalls: StallTracker) {
        self.stalls.get_or_init(|| stalls);
    }
}

/// Returns the object key: the part after `s3://bucket/`.
fn object_key(path: &Path) -> io::Result<Key> {
    let rest: PathBuf = path.components().skip(2).collect();
    Key::parse(rest.to_string_lossy()).map_err(io::Error::other)
}

/// The client does not report the progress of an upload, so the timeout depends on its size.
fn find_write_timeout(content: &[u8]) -> Duration {
    RESPONSE_TIMEOUT + Duration::from_secs(content.len() as u64 / MIN_BYTES_PER_SECOND)
}

async fn write(client: &S3Client, key: &Key, content: Bytes, mode: PutMode) -> Result<(), BucketError> {
    let timeout = find_write_timeout(&content);
    let written =
        tokio::time::timeout(timeout, client.store.put_opts(key, content.into(), mode.into())).await;
    written.map_err(|_| BucketError::SlowWrite)??;
    Ok(())
}

/// Writes an object unless it exists, and returns whether it is new.
async fn create(client: &S3Client, key: &Key, content: Bytes) -> Result<bool, BucketError> {
    match write(client, key, content, PutMode::Create).await {
        // S3 also returns this during a concurrent write, which may still fail.
        Err(BucketError::Store(Error::AlreadyExists { .. })) => {
            within_timeout(client.store.head(key)).await??;
            Ok(false)
        }
        written => written.map(|()| true),
    }
}

async fn download(client: &S3Client, key: &Key) -> Result<io::Result<Bytes>, BucketError> {
    match if_present(within_timeout(client.store.get(key)).await?)? {
        Ok(object) => read_object(object).await.map(Ok),
        Err(absent) => Ok(Err(absent)),
    }
}

async fn read_object(object: GetResult) -> Result<Bytes, BucketError> {
    let length = object.range.end - object.range.start;
    let mut buffer = Vec::new();
    // Growing would hold two copies.
    let _ = buffer.try_reserve_exact(usize::try_from(length).unwrap_or_default());

    let content = read_body(object.into_stream(), buffer, length).await?;
    if (content.len() as u64) < length {
        return Err(BucketError::Protocol("its response is too short"));
    }
    Ok(content.into())
}

async fn read_body<E: Into<BucketError>>(
    mut body: BoxStream<'static, Result<Bytes, E>>,
    mut buffer: Vec<u8>,
    max_bytes: u64,
) -> Result<Vec<u8>, BucketError> {
    while let Some(chunk) = within_timeout(body.next()).await? {
        buffer.extend_from_slice(&chunk.map_err(E::into)?);
        if buffer.len() as u64 > max_bytes {
            return Err(BucketError::Protocol("its response is too long"));
        }
    }
    Ok(buffer)
}

async fn within_timeout<T>(step: impl Future<Output = T>) -> Result<T, BucketError> {
    tokio::time::timeout(RESPONSE_TIMEOUT, step).await.map_err(|_| BucketError::Silent)
}

/// Treats a missing object as a result that is not retried. Any other 404 is an error: a missing bucket, or a proxy
/// without a backend.
fn if_present<T>(response: Result<T, Error>) -> Result<io::Result<T>, Error> {
    match response {
        Err(error) if root_cause(&error).starts_with("NoSuchKey") => {
            Ok(Err(io::Error::new(ErrorKind::NotFound, "no such object")))
        }
        response => response.map(Ok),
    }
}

/// Runs a request on a dedicated runtime, so that any thread can block on it.
fn block_on<T: Send + 'static>(
    request: impl Future<Output = Result<T, BucketError>> + Send + 'static,
) -> Result<T, BucketError> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let start = || Builder::new_multi_thread().worker_threads(1).thread_name("bucket").enable_all().build();
    let runtime = RUNTIME.get_or_init(start).as_ref().map_err(BucketError::Runtime)?;
    let (sender, receiver) = mpsc::sync_channel(1);
    runtime.spawn(async move { drop(sender.send(request.await)) });
    receiver.recv().map_err(|_| BucketError::TaskLost)?
}

#[cfg(test)]
mod tests {
    use object_store::ClientOptions;
    use object_store::aws::AmazonS3Builder;
    use object_store::client::{HttpConnector, ReqwestConnector};
    use tepui_sdk::transport::install_crypto;

    use super::*;

    #[test]
    fn only_no_such_key_means_a_missing_object() {
        let classify =
            |text: &str| if_present::<()>(Err(Error::NotFound { path: String::new(), source: text.into() }));
        assert!(classify("404: <Error><Code>NoSuchKey</Code></Error>").is_ok_and(|object| object.is_err()));
        assert!(classify("404: <Error><Code>NoSuchBucket</Code></Error>").is_err());
        assert!(classify("404: <html>").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn every_request_to_a_silent_server_times_out() {
        install_crypto();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let options = ClientOptions::new().with_connect_timeout_disabled().with_no_system_certificates(true);
        let options = options.with_allow_http(true);
        let url = format!("http://{}", silent.local_addr().unwrap());
        let http = ReqwestConnector::default().connect(&options).unwrap();
        let store = AmazonS3Builder::new()
            .with_client_options(options)
            .with_endpoint(&url)
            .with_bucket_name("b")
            .with_access_key_id("id")
            .with_secret_access_key("secret");
        let client =
            S3Client { store: store.build().unwrap(), http, bucket_url: url + "/b", region: "r".to_owned() };

        let key = Key::from("k");
        let start = tokio::time::Instant::now();
        write(&client, &key, Bytes::new(), PutMode::Create).await.unwrap_err();
        download(&client, &key).await.unwrap_err();
        assert!(listing::request_page(client, key, Depth::Children, PageStart::First).await.is_err());
        let stalled = stream::iter([Ok::<_, Error>(Bytes::from("a"))]).chain(stream::pending());
        read_body(stalled.boxed(), Vec::new(), 2).await.unwrap_err();
        assert_eq!(start.elapsed().as_secs(), 4 * RESPONSE_TIMEOUT.as_secs());
    }
}
