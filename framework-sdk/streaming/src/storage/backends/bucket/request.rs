//! Signed GET requests for objects that other programs wrote.
//!
//! `object_store` parses all metadata of an object, and fails on a header that is not ASCII, such as a file name in
//! `Content-Disposition`.

use std::ops::Range;

use bytes::Bytes;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse};
use object_store::path::Path as Key;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::StatusCode;
use reqwest::header::{CONTENT_RANGE, ETAG, HeaderName, IF_MATCH, RANGE};

use super::config::S3Client;
use super::error::BucketError;
use super::{read_body, within_timeout};

const MAX_ERROR_BYTES: u64 = 1 << 20;
/// The characters that are encoded in the path of a signed request.
const ENCODED_IN_KEY: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Some bytes of an object.
pub(super) struct ObjectPart {
    pub(super) etag: String,
    /// The size of the whole object.
    pub(super) size: u64,
    pub(super) content: Bytes,
}

impl S3Client {
    /// Returns the response, if it is a success.
    pub(super) async fn get(
        &self,
        url: &str,
        headers: &[(HeaderName, String)],
    ) -> Result<HttpResponse, BucketError> {
        let invalid = || BucketError::Protocol("a key, token or ETag does not fit in a request");
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = url.parse().map_err(|_| invalid())?;
        for (name, value) in headers {
            request.headers_mut().insert(name, value.parse().map_err(|_| invalid())?);
        }

        let credential = within_timeout(self.store.credentials().get_credential()).await??;
        AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(&mut request, None)?;

        let response = within_timeout(self.http.execute(request)).await??;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = read_body(response.into_body().bytes_stream(), Vec::new(), MAX_ERROR_BYTES).await?;
        Err(BucketError::Status { status, body: String::from_utf8_lossy(&body).into_owned() })
    }

    /// Returns the part of `range` that an object has, or `None` if it is missing or lacks the `expected` ETag.
    pub(super) async fn get_range(
        &self,
        key: &Key,
        range: Range<u64>,
        expected: Option<&str>,
    ) -> Result<Option<ObjectPart>, BucketError> {
        let url = format!("{}/{}", self.bucket_url, utf8_percent_encode(key.as_ref(), ENCODED_IN_KEY));
        let mut headers = vec![(RANGE, format!("bytes={}-{}", range.start, range.end - 1))];
        headers.extend(expected.map(|etag| (IF_MATCH, etag.to_owned())));

        let response = match self.get(&url, &headers).await {
            Ok(response) => response,
            Err(error) if error.is_missing_key() => return Ok(None),
            Err(error) => match error.status() {
                // An empty object satisfies no range.
                Some(StatusCode::RANGE_NOT_SATISFIABLE) if expected.is_none() => self.get(&url, &[]).await?,
                Some(StatusCode::RANGE_NOT_SATISFIABLE | StatusCode::PRECONDITION_FAILED) => return Ok(None),
                _ => return Err(error),
            },
        };

        let (head, body) = response.into_parts();
        let etag = head.headers.get(ETAG).and_then(|value| value.to_str().ok());
        let etag = etag.ok_or(BucketError::Protocol("it sends no ETag"))?;
        // A server may ignore the condition.
        if expected.is_some_and(|expected| expected != etag) {
            return Ok(None);
        }

        let max_bytes = range.end - range.start;
        let content =
            read_body(body.bytes_stream(), Vec::with_capacity(max_bytes as usize), max_bytes).await?;
        let length = content.len() as u64;
        let extent = if head.status == StatusCode::PARTIAL_CONTENT {
            head.headers.get(CONTENT_RANGE).and_then(|value| parse_content_range(value.to_str().ok()?))
        } else {
            expected.is_none().then_some((0, length))
        };
        match extent {
            Some((start, size)) if start == range.start && start + length == range.end.min(size) => {
                Ok(Some(ObjectPart { etag: etag.to_owned(), size, content: content.into() }))
            }
            _ => Err(BucketError::Protocol("it returns another range than the requested one")),
        }
    }
}

/// Returns the first offset and the size in `bytes FIRST-LAST/SIZE`.
fn parse_content_range(text: &str) -> Option<(u64, u64)> {
    let (first, rest) = text.strip_prefix("bytes ")?.split_once('-')?;
    let (_, size) = rest.split_once('/')?;
    Some((first.parse().ok()?, size.parse().ok()?))
}
