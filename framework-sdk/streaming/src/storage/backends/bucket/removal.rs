//! Requests with which a source archives and deletes one version of an object.
//!
//! They wait out no error, because a job must continue to read even if it may not delete.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path as Key;
use reqwest::{Method, StatusCode};

use super::error::BucketError;
use super::request::{S3Client, encode};
use super::{Bucket, object_key};

/// A server may complete a copy before it responds.
const MIN_COPIED_BYTES_PER_SECOND: u64 = 20 << 20;

impl Bucket {
    /// Returns the ETag of an object, unless it is missing.
    pub(crate) fn try_find_etag(&self, path: &Path) -> io::Result<Option<String>> {
        let part = self.try_twice(path, async |client, key| client.get_range(&key, 0..1, None).await)?;
        Ok(part.map(|part| part.etag))
    }

    pub(crate) fn try_put(&self, path: &Path, content: Bytes) -> io::Result<()> {
        self.try_twice(path, async move |client, key| client.put(&key, content, false).await).map(drop)
    }

    /// Makes the server copy the version `etag` of an object to a new one.
    pub(crate) fn try_copy(&self, from: &Path, etag: String, size: u64, to: &Path) -> io::Result<()> {
        let find_size = || self.try_twice(to, async |client, key| client.find_size(&key).await);
        if find_size()?.is_some() {
            return Err(io::Error::new(ErrorKind::AlreadyExists, format!("{} exists", to.display())));
        }

        let original = format!("/{}/{}", self.config.bucket, object_key(from)?);
        let original = encode(&original).to_string().replace("%2F", "/");
        self.try_twice(to, async move |client, key| {
            let mut request = client
                .add_encryption(client.build_request(Method::PUT, &key, ""))
                .with_header("x-amz-copy-source", original)
                .with_header("x-amz-copy-source-if-match", etag);
            request.response_timeout += Duration::from_secs(size / MIN_COPIED_BYTES_PER_SECOND);
            client.fetch_document(request).await
        })?;

        // A server that cannot copy may store the empty body of the request.
        if find_size()? != Some(size) {
            return Err(io::Error::other(format!("the copy {} is incomplete", to.display())));
        }
        Ok(())
    }

    /// Deletes the version `etag` of an object. Returns `false` if the object has another version.
    pub(crate) fn try_delete(&self, path: &Path, etag: String) -> io::Result<bool> {
        self.try_twice(path, async move |client, key| {
            let request = client.build_request(Method::DELETE, &key, "").with_header("if-match", etag);
            match client.send(request).await {
                Err(error) if error.status() == Some(StatusCode::PRECONDITION_FAILED) => Ok(false),
                Err(error) if !error.is_missing_key() => Err(error),
                _ => Ok(true),
            }
        })
    }

    /// One failure is routine: the server may have closed an idle connection.
    fn try_twice<T, F>(&self, path: &Path, request: impl FnOnce(S3Client, Key) -> F + Clone) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BucketError>> + Send + 'static,
    {
        let key = object_key(path)?;
        let attempt = || self.attempt(|client| request.clone()(client, key.clone()));
        attempt().or_else(|_| attempt()).map_err(|error| io::Error::other(error.explain(self.config.used_as)))
    }
}
