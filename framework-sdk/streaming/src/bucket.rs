//! Client for an S3 or S3-compatible bucket, with credential loading and retries.
//!
//! Calls block, like file I/O. The bucket needs no commit logic: object names are unique, and the register determines
//! which objects are part of the state.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path as Key;
use object_store::{Certificate, ClientOptions, Error, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use tepui_sdk::backoff::Backoff;
use tepui_sdk::transport::install_crypto;
use tokio::runtime::{Builder, Runtime};
use tracing::warn;

use crate::waits::{Awaited, Waits};

/// Timeout of one request, including the transfer of its object.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long any process but a driver retries. A slot may succeed on another agent, and a user wants to see the error.
const PATIENCE: Duration = Duration::from_secs(15);
/// A write times out after [`PATIENCE`] plus the time its bytes take at this rate.
const SLOWEST_BYTES_PER_SECOND: u64 = 100_000;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(3);

/// Connection settings of a bucket, from the job file.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) bucket: String,
    /// Defaults to Amazon S3.
    pub(crate) endpoint: Option<reqwest::Url>,
    pub(crate) region: String,
    /// Defaults to the host's instance role.
    pub(crate) credentials_file: Option<PathBuf>,
    /// PEM file with the CA certificates to trust. Defaults to the host's.
    pub(crate) ca_file: Option<PathBuf>,
}

/// A blocking S3 client that retries. Paths are full URIs: `s3://bucket/key`.
pub(crate) struct Bucket {
    pub(crate) access: Access,
    /// Rebuilt after each failure, so that credentials can be rotated while a job runs.
    client: Mutex<Option<AmazonS3>>,
    waits: OnceLock<Waits>,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.access.fmt(to)
    }
}

impl Bucket {
    /// Creates a client without connecting.
    pub(crate) fn new(access: Access) -> Self {
        Self { access, client: Mutex::default(), waits: OnceLock::new() }
    }

    /// From now on, reports errors to `waits` and retries without a limit. A driver that exited on them would use up
    /// its restarts.
    pub(crate) fn wait_and_tell(&self, waits: Waits) {
        self.waits.get_or_init(|| waits);
    }

    /// Writes an object, replacing any existing one.
    pub(crate) fn put(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let content = Bytes::copy_from_slice(content);
        self.ask(path, async move |client, key| write(&client, &key, content, PutMode::Overwrite).await)
    }

    /// Writes an object unless it already exists.
    pub(crate) fn put_first(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let content = Bytes::copy_from_slice(content);
        self.ask(path, async move |client, key| {
            match write(&client, &key, content, PutMode::Create).await {
                // S3 also returns this during a concurrent write, which may still fail.
                Err(Error::AlreadyExists { .. }) => client.head(&key).await.map(drop),
                written => written,
            }
        })
    }

    /// Reads an object. Fails with `NotFound` if it does not exist.
    pub(crate) fn get(&self, path: &Path) -> io::Result<Bytes> {
        self.ask(path, async |client, key| match if_present(client.get(&key).await)? {
            Ok(object) => object.bytes().await.map(Ok),
            Err(absent) => Ok(Err(absent)),
        })?
    }

    /// Returns the size of an object in bytes. Fails with `NotFound` if it does not exist.
    pub(crate) fn length(&self, path: &Path) -> io::Result<u64> {
        // Use GET, because a HEAD response does not distinguish a missing key from a missing bucket.
        self.ask(path, async |client, key| if_present(client.get(&key).await.map(|object| object.meta.size)))?
    }

    /// Returns the names of the objects directly under `folder`.
    pub(crate) fn names(&self, folder: &Path) -> io::Result<Vec<String>> {
        let found = self.ask(folder, async |client, key| client.list_with_delimiter(Some(&key)).await)?;
        Ok(found.objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    /// Deletes objects, up to 1000 per request. Missing objects are ignored.
    pub(crate) fn remove(&self, folder: &Path, names: &[String]) -> io::Result<()> {
        let keys = names.iter().map(|name| key(&folder.join(name))).collect::<io::Result<Vec<_>>>()?;
        self.ask(folder, async move |client, _| {
            client.delete_stream(stream::iter(keys).map(Ok).boxed()).try_collect::<Vec<_>>().await.map(drop)
        })
    }

    /// Retries `request`, which must be idempotent, until it succeeds or the retry timeout expires.
    fn ask<T, F>(&self, path: &Path, request: impl FnOnce(AmazonS3, Key) -> F + Clone) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (key, waits, began) = (key(path)?, self.waits.get(), Instant::now());
        let (mut backoff, mut told) = (Backoff::new(RETRY_MIN, RETRY_MAX), false);
        waits.inspect(|waits| waits.begin(Awaited::Bucket));
        loop {
            let answer = self.client().and_then(|client| finish(request.clone()(client, key.clone())));
            waits.inspect(|waits| waits.set(Awaited::Bucket, answer.as_ref().err().map(String::as_str)));
            let reason = match answer {
                Ok(answer) => return Ok(answer),
                Err(reason) => reason,
            };
            *self.client.lock().unwrap_or_else(PoisonError::into_inner) = None;
            if waits.is_none() && began.elapsed() >= PATIENCE {
                return Err(io::Error::new(ErrorKind::TimedOut, reason));
            }
            if !std::mem::replace(&mut told, true) {
                warn!(path = %path.display(), reason, "bucket request failed; retrying");
            }
            std::thread::sleep(backoff.next(rand::random()));
        }
    }

    fn client(&self) -> Result<AmazonS3, String> {
        let mut known = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        match &*known {
            Some(client) => Ok(client.clone()),
            None => Ok(known.insert(self.access.client()?).clone()),
        }
    }
}

impl Access {
    fn client(&self) -> Result<AmazonS3, String> {
        install_crypto();
        let plain = self.endpoint.as_ref().is_some_and(|url| url.scheme() == "http");
        let mut options = ClientOptions::new()
            .with_timeout(ANSWER_TIMEOUT)
            .with_allow_http(plain)
            // Plain HTTP must work on a host without CA certificates.
            .with_no_system_certificates(plain || self.ca_file.is_some());
        if let Some(path) = &self.ca_file {
            let named = |reason: String| format!("checkpoint.ca_file ({}): {reason}", path.display());
            let text = std::fs::read(path).map_err(|error| named(error.to_string()))?;
            let trusted = Certificate::from_pem_bundle(&text).map_err(|error| named(cause(&error)))?;
            options = trusted.into_iter().fold(options, ClientOptions::with_root_certificate);
        }
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&self.bucket)
            .with_region(&self.region)
            .with_client_options(options)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        if let Some(url) = &self.endpoint {
            builder = builder.with_endpoint(url.as_str());
        }
        if let Some(path) = &self.credentials_file {
            let named =
                |reason: String| format!("checkpoint.credentials_file ({}): {reason}", path.display());
            let text = std::fs::read_to_string(path).map_err(|error| named(error.to_string()))?;
            let needed =
                |name| credential(&text, name).ok_or_else(|| named(format!("missing line `{name} = …`")));
            builder = builder
                .with_access_key_id(needed("aws_access_key_id")?)
                .with_secret_access_key(needed("aws_secret_access_key")?);
            if let Some(token) = credential(&text, "aws_session_token") {
                builder = builder.with_token(token);
            }
        }
        builder.build().map_err(|error| cause(&error))
    }
}

/// Returns a value from a file in the format of `~/.aws/credentials`: from the `default` profile, or from before any
/// profile.
fn credential<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut counts = true;
    text.lines().map(str::trim).find_map(|line| {
        if line.starts_with('[') {
            counts = line == "[default]";
        }
        let value = line.strip_prefix(name)?.trim_start().strip_prefix('=')?.trim_start();
        // The value goes into an HTTP header, so reject control characters.
        (counts && !value.chars().any(char::is_control)).then_some(value)
    })
}

/// Returns the object key: the part after `s3://bucket/`.
fn key(path: &Path) -> io::Result<Key> {
    let rest: PathBuf = path.components().skip(2).collect();
    Key::parse(rest.to_string_lossy()).map_err(io::Error::other)
}

/// Writes with a shorter timeout than other requests, because the driver learns why a slot stalls only once its write
/// fails.
async fn write(client: &AmazonS3, key: &Key, content: Bytes, mode: PutMode) -> Result<(), Error> {
    let longest = PATIENCE + Duration::from_secs(content.len() as u64 / SLOWEST_BYTES_PER_SECOND);
    let written = tokio::time::timeout(longest, client.put_opts(key, content.into(), mode.into())).await;
    written.map_err(|_| Error::Generic { store: "S3", source: "the write timed out".into() })?.map(drop)
}

/// Treats a missing object as a result that is not retried. Any other 404 is an error: a missing bucket, or a proxy
/// without a backend.
fn if_present<T>(answer: Result<T, Error>) -> Result<io::Result<T>, Error> {
    match answer {
        Err(error) if cause(&error).starts_with("NoSuchKey") => {
            Ok(Err(io::Error::new(ErrorKind::NotFound, "no such object")))
        }
        answer => answer.map(Ok),
    }
}

/// Returns the root cause, without durations or request IDs, because every change of the text is written to the
/// masters' log.
fn cause(error: &dyn std::error::Error) -> String {
    if let Some(inner) = error.source() {
        return cause(inner);
    }
    let text = error.to_string();
    let element = |name: &str| Some(text.split_once(name)?.1.split_once("</")?.0);
    let said = element("<Code>").map(|code| format!("{code}: {}", element("<Message>").unwrap_or_default()));
    said.unwrap_or(text)
}

/// Runs a request on a dedicated runtime, so that any thread can block on it.
fn finish<T: Send + 'static>(
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, String> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let start = || Builder::new_multi_thread().worker_threads(1).thread_name("bucket").enable_all().build();
    let runtime = RUNTIME.get_or_init(start).as_ref().map_err(io::Error::to_string)?;
    let (done, answer) = mpsc::sync_channel(1);
    runtime.spawn(async move { drop(done.send(request.await)) });
    answer.recv().map_err(|_| "the request task ended without a result")?.map_err(|error| cause(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_no_such_key_means_a_missing_object() {
        let said =
            |text: &str| if_present::<()>(Err(Error::NotFound { path: String::new(), source: text.into() }));
        assert!(said("404: <Error><Code>NoSuchKey</Code></Error>").is_ok_and(|object| object.is_err()));
        assert!(said("404: <Error><Code>NoSuchBucket</Code></Error>").is_err());
        assert!(said("404: <html>").is_err());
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
            .with_skip_signature(true);
        let began = tokio::time::Instant::now();
        write(&client.build().unwrap(), &"k".into(), Bytes::new(), PutMode::Create).await.unwrap_err();
        assert_eq!(began.elapsed().as_secs(), PATIENCE.as_secs());
    }

    #[test]
    fn credentials_come_from_the_default_profile() {
        let text = "[other]\nid = no\ntoken = no\n[default]\n# id = no\nidle = no\n  id=a=b \r\n";
        assert_eq!((credential(text, "id"), credential(text, "token")), (Some("a=b"), None));
        assert_eq!(credential("id = a\n", "id"), Some("a"));
    }
}
