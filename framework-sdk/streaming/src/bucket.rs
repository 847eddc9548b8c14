//! A bucket of S3, or of a server that speaks as it does.
//!
//! Owns the client, its credentials, and how long trouble is waited out. Calls block as those on files do. Decides nothing about what counts:
//! names are unique, and the register says which of them are state.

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

/// For one request, with all of its object.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
/// Whoever is no driver gives up after this: a slot may have better luck on another agent, and a person wants to know.
const PATIENCE: Duration = Duration::from_secs(15);
/// A write has [`PATIENCE`], and time for its bytes at this speed.
const SLOWEST_BYTES_PER_SECOND: u64 = 100_000;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(3);

/// How to get to a bucket, as a job describes it.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) bucket: String,
    /// Without it, Amazon's.
    pub(crate) endpoint: Option<reqwest::Url>,
    pub(crate) region: String,
    /// Without it, the role of the host.
    pub(crate) credentials_file: Option<PathBuf>,
    /// Certificates to trust, PEM; without it those of the host.
    pub(crate) ca_file: Option<PathBuf>,
}

/// See the module. Paths are whole ones: `s3://bucket/key`.
pub(crate) struct Bucket {
    pub(crate) access: Access,
    /// Made anew after each failure, so that credentials may change while a job runs.
    client: Mutex<Option<AmazonS3>>,
    waits: OnceLock<Waits>,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.access.fmt(to)
    }
}

impl Bucket {
    /// Connects to nothing yet.
    pub(crate) fn new(access: Access) -> Self {
        Self { access, client: Mutex::default(), waits: OnceLock::new() }
    }

    /// From now on trouble is told there, and waited out however long it lasts: a driver that ended of it would use up its restarts.
    pub(crate) fn wait_and_tell(&self, waits: Waits) {
        self.waits.get_or_init(|| waits);
    }

    /// Writes an object, in the place of one of that name.
    pub(crate) fn put(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let content = Bytes::copy_from_slice(content);
        self.ask(path, async move |client, key| write(&client, &key, content, PutMode::Overwrite).await)
    }

    /// Writes an object, unless there is one of that name.
    pub(crate) fn put_first(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let content = Bytes::copy_from_slice(content);
        self.ask(path, async move |client, key| {
            match write(&client, &key, content, PutMode::Create).await {
                // That is also the answer while another write is under way, which may yet fail.
                Err(Error::AlreadyExists { .. }) => client.head(&key).await.map(drop),
                written => written,
            }
        })
    }

    /// Reads an object; `NotFound` if there is none.
    pub(crate) fn get(&self, path: &Path) -> io::Result<Bytes> {
        self.ask(path, async |client, key| match if_present(client.get(&key).await)? {
            Ok(object) => object.bytes().await.map(Ok),
            Err(absent) => Ok(Err(absent)),
        })?
    }

    /// Returns the bytes of an object; `NotFound` if there is none.
    pub(crate) fn length(&self, path: &Path) -> io::Result<u64> {
        // The answer to HEAD does not say what it is that is missing.
        self.ask(path, async |client, key| if_present(client.get(&key).await.map(|object| object.meta.size)))?
    }

    /// Returns the names of the objects right below `folder`.
    pub(crate) fn names(&self, folder: &Path) -> io::Result<Vec<String>> {
        let found = self.ask(folder, async |client, key| client.list_with_delimiter(Some(&key)).await)?;
        Ok(found.objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    /// Removes objects, a thousand with one request; those that are gone already are fine.
    pub(crate) fn remove(&self, folder: &Path, names: &[String]) -> io::Result<()> {
        let keys = names.iter().map(|name| key(&folder.join(name))).collect::<io::Result<Vec<_>>>()?;
        self.ask(folder, async move |client, _| {
            client.delete_stream(stream::iter(keys).map(Ok).boxed()).try_collect::<Vec<_>>().await.map(drop)
        })
    }

    /// Repeats `request`, which has to be harmless, until it succeeds or patience is over.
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
                warn!(path = %path.display(), reason, "the bucket is asked again");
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
            // A host without certificates can still speak plain HTTP.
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
            let needed = |name| credential(&text, name).ok_or_else(|| named(format!("no line `{name} = …`")));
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

/// Returns a value of a file like `~/.aws/credentials`: of its profile `default`, or from above all profiles.
fn credential<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut counts = true;
    text.lines().map(str::trim).find_map(|line| {
        if line.starts_with('[') {
            counts = line == "[default]";
        }
        let value = line.strip_prefix(name)?.trim_start().strip_prefix('=')?.trim_start();
        // It becomes a header.
        (counts && !value.chars().any(char::is_control)).then_some(value)
    })
}

/// What follows `s3://bucket/`.
fn key(path: &Path) -> io::Result<Key> {
    let rest: PathBuf = path.components().skip(2).collect();
    Key::parse(rest.to_string_lossy()).map_err(io::Error::other)
}

/// Gives up sooner than other requests: only when a slot's write has failed does its driver hear why it waits.
async fn write(client: &AmazonS3, key: &Key, content: Bytes, mode: PutMode) -> Result<(), Error> {
    let longest = PATIENCE + Duration::from_secs(content.len() as u64 / SLOWEST_BYTES_PER_SECOND);
    let written = tokio::time::timeout(longest, client.put_opts(key, content.into(), mode.into())).await;
    written.map_err(|_| Error::Generic { store: "S3", source: "no answer in time".into() })?.map(drop)
}

/// That an object is not there is an answer, and no reason to ask again. Any other 404 is trouble: no bucket, or a proxy without its server.
fn if_present<T>(answer: Result<T, Error>) -> Result<io::Result<T>, Error> {
    match answer {
        Err(error) if cause(&error).starts_with("NoSuchKey") => {
            Ok(Err(io::Error::new(ErrorKind::NotFound, "no such object")))
        }
        answer => answer.map(Ok),
    }
}

/// The innermost reason, without durations and numbers of requests: it is written to the masters' log whenever it changes.
fn cause(error: &dyn std::error::Error) -> String {
    if let Some(inner) = error.source() {
        return cause(inner);
    }
    let text = error.to_string();
    let element = |name: &str| Some(text.split_once(name)?.1.split_once("</")?.0);
    let said = element("<Code>").map(|code| format!("{code}: {}", element("<Message>").unwrap_or_default()));
    said.unwrap_or(text)
}

/// Runs a request on a thread of its own, so that any thread may wait for it.
fn finish<T: Send + 'static>(
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, String> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let start = || Builder::new_multi_thread().worker_threads(1).thread_name("bucket").enable_all().build();
    let runtime = RUNTIME.get_or_init(start).as_ref().map_err(io::Error::to_string)?;
    let (done, answer) = mpsc::sync_channel(1);
    runtime.spawn(async move { drop(done.send(request.await)) });
    answer.recv().map_err(|_| "the request has ended without an answer")?.map_err(|error| cause(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_that_a_key_is_missing_means_that() {
        let said =
            |text: &str| if_present::<()>(Err(Error::NotFound { path: String::new(), source: text.into() }));
        assert!(said("404: <Error><Code>NoSuchKey</Code></Error>").is_ok_and(|object| object.is_err()));
        assert!(said("404: <Error><Code>NoSuchBucket</Code></Error>").is_err());
        assert!(said("404: <html>").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_hangs_is_given_up_soon() {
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
    fn credentials_are_those_of_the_default_profile() {
        let text = "[other]\nid = no\ntoken = no\n[default]\n# id = no\nidle = no\n  id=a=b \r\n";
        assert_eq!((credential(text, "id"), credential(text, "token")), (Some("a=b"), None));
        assert_eq!(credential("id = a\n", "id"), Some("a"));
    }
}
