//! Client for an S3 or S3-compatible bucket, with credential loading and retries.
//!
//! Calls block, like file I/O. The bucket needs no commit logic: object names are unique, and the register determines
//! which objects are part of the state.

mod config;

use std::io::{self, Cursor, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};
use tepui_sdk::backoff::Backoff;
use tokio::runtime::{Builder, Runtime};
use tracing::warn;

use super::backend::Backend;
use super::{Disk, FileFault, StoredFile};
use crate::stall::{StallReason, StallTracker};

pub(crate) use config::BucketConfig;
use config::{ConfigError, read_environment};

/// How long any process but a driver retries. A slot may succeed on another agent, and a user wants to see the error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// A write times out after [`RETRY_TIMEOUT`] plus the time its bytes take at this rate.
const MIN_BYTES_PER_SECOND: u64 = 100_000;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Why one attempt of a request failed.
#[derive(Debug, thiserror::Error)]
enum BucketError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{}", root_cause(.0))]
    Store(Error),
    #[error("{0}")]
    Runtime(&'static io::Error),
    #[error("the request task ended without a result")]
    TaskLost,
}

/// A blocking S3 client that retries. Paths are full URIs: `s3://bucket/key`.
pub(crate) struct Bucket {
    pub(crate) config: BucketConfig,
    /// Rebuilt after each failure, so that credentials can be rotated while a job runs.
    client: Mutex<Option<AmazonS3>>,
    stalls: OnceLock<StallTracker>,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.config.fmt(f)
    }
}

impl Bucket {
    /// Creates a client without connecting.
    pub(crate) fn new(config: BucketConfig) -> Self {
        Self { config, client: Mutex::default(), stalls: OnceLock::new() }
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
        self.with_retries(path, async move |client, key| {
            match write(&client, &key, content, PutMode::Create).await {
                // S3 also returns this during a concurrent write, which may still fail.
                Err(Error::AlreadyExists { .. }) => client.head(&key).await.map(drop),
                written => written,
            }
        })
    }

    /// Reads an object. Fails with `NotFound` if it does not exist.
    pub(crate) fn get(&self, path: &Path) -> io::Result<Bytes> {
        self.with_retries(path, async |client, key| match if_present(client.get(&key).await)? {
            Ok(object) => object.bytes().await.map(Ok),
            Err(absent) => Ok(Err(absent)),
        })?
    }

    /// Returns the size of an object in bytes. Fails with `NotFound` if it does not exist.
    fn object_size(&self, path: &Path) -> io::Result<u64> {
        // Use GET, because a HEAD response does not distinguish a missing key from a missing bucket.
        self.with_retries(path, async |client, key| {
            if_present(client.get(&key).await.map(|object| object.meta.size))
        })?
    }

    /// Returns the names of the objects directly under `dir`.
    fn list_objects(&self, dir: &Path) -> io::Result<Vec<String>> {
        let found =
            self.with_retries(dir, async |client, key| client.list_with_delimiter(Some(&key)).await)?;
        Ok(found.objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    /// Deletes objects, up to 1000 per request. Missing objects are ignored.
    fn delete_objects(&self, dir: &Path, names: &[String]) -> io::Result<()> {
        let keys = names.iter().map(|name| object_key(&dir.join(name))).collect::<io::Result<Vec<_>>>()?;
        self.with_retries(dir, async move |client, _| {
            client.delete_stream(stream::iter(keys).map(Ok).boxed()).try_collect::<Vec<_>>().await.map(drop)
        })
    }

    /// Retries `request`, which must be idempotent, until it succeeds or the retry timeout expires.
    fn with_retries<T, F>(
        &self,
        path: &Path,
        request: impl FnOnce(AmazonS3, Key) -> F + Clone,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (key, stalls, start) = (object_key(path)?, self.stalls.get(), Instant::now());
        let (mut backoff, mut logged) = (Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY), false);
        stalls.inspect(|stalls| stalls.begin(StallReason::Bucket));
        loop {
            let response = self.client().and_then(|client| block_on(request.clone()(client, key.clone())));
            let reason = response.as_ref().err().map(BucketError::to_string);
            stalls.inspect(|stalls| stalls.set(StallReason::Bucket, reason.as_deref()));
            let error = match response {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            *self.client.lock().unwrap_or_else(PoisonError::into_inner) = None;
            if stalls.is_none() && start.elapsed() >= RETRY_TIMEOUT {
                return Err(io::Error::new(ErrorKind::TimedOut, error));
            }
            if !std::mem::replace(&mut logged, true) {
                warn!(path = %path.display(), reason, "bucket request failed; retrying");
            }
            std::thread::sleep(backoff.next(rand::random()));
        }
    }

    fn client(&self) -> Result<AmazonS3, BucketError> {
        let mut cached = self.client.lock().unwrap_or_else(PoisonError::into_inner);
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
        self.list_objects(dir).map_err(FileFault::io("read directory", dir))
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

/// Writes with a shorter timeout than other requests, because the driver learns why a slot stalls only once its write
/// fails.
async fn write(client: &AmazonS3, key: &Key, content: Bytes, mode: PutMode) -> Result<(), Error> {
    let timeout = RETRY_TIMEOUT + Duration::from_secs(content.len() as u64 / MIN_BYTES_PER_SECOND);
    let written = tokio::time::timeout(timeout, client.put_opts(key, content.into(), mode.into())).await;
    written.map_err(|_| Error::Generic { store: "S3", source: "the write timed out".into() })?.map(drop)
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

/// Returns the root cause, without durations or request IDs, because every change of the text is written to the
/// masters' log.
fn root_cause(error: &dyn std::error::Error) -> String {
    if let Some(inner) = error.source() {
        return root_cause(inner);
    }
    let text = error.to_string();
    let element = |name: &str| Some(text.split_once(name)?.1.split_once("</")?.0);
    let message =
        element("<Code>").map(|code| format!("{code}: {}", element("<Message>").unwrap_or_default()));
    message.unwrap_or(text)
}

/// Runs a request on a dedicated runtime, so that any thread can block on it.
fn block_on<T: Send + 'static>(
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, BucketError> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let start = || Builder::new_multi_thread().worker_threads(1).thread_name("bucket").enable_all().build();
    let runtime = RUNTIME.get_or_init(start).as_ref().map_err(BucketError::Runtime)?;
    let (sender, receiver) = mpsc::sync_channel(1);
    runtime.spawn(async move { drop(sender.send(request.await)) });
    receiver.recv().map_err(|_| BucketError::TaskLost)?.map_err(BucketError::Store)
}

#[cfg(test)]
mod tests {
    use object_store::ClientOptions;
    use object_store::aws::AmazonS3Builder;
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
    async fn a_hanging_write_times_out() {
        install_crypto();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let options = ClientOptions::new().with_connect_timeout_disabled().with_no_system_certificates(true);
        let client = AmazonS3Builder::new()
            .with_client_options(options.with_allow_http(true))
            .with_endpoint(format!("http://{}", silent.local_addr().unwrap()))
            .with_bucket_name("b")
            .with_access_key_id("id")
            .with_secret_access_key("secret");
        let start = tokio::time::Instant::now();
        write(&client.build().unwrap(), &"k".into(), Bytes::new(), PutMode::Create).await.unwrap_err();
        assert_eq!(start.elapsed().as_secs(), RETRY_TIMEOUT.as_secs());
    }
}
