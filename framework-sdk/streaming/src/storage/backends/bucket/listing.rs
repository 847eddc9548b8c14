//! `ListObjectsV2`: one page of the keys under a prefix.
//!
//! The listings of `object_store` do not suit users' buckets. They fail altogether if one key has an empty segment or a
//! control character, and they report the directory marker `a.csv/` as the object `a.csv`.

use std::io;
use std::path::Path;

use object_store::path::Path as Key;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use reqwest::StatusCode;
use serde::Deserialize;

use super::config::S3Client;
use super::error::BucketError;
use super::{Bucket, read_body};

/// A page has at most 1,000 keys of 1,024 bytes, each of which may be encoded as three.
const MAX_PAGE_BYTES: u64 = 8 << 20;

/// An object in a listing.
pub(crate) struct ListedObject {
    /// The key, relative to the listed prefix.
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) etag: String,
    /// In nanoseconds since the Unix epoch.
    pub(crate) modified_ns: u64,
}

/// Where a page begins.
#[derive(Clone)]
pub(crate) enum PageStart {
    First,
    Token(String),
    /// After the keys in this directory, which is relative to the listed prefix and ends with `/`.
    AfterDirectory(String),
}

/// A part of a listing, sorted by key.
pub(crate) struct Page {
    pub(crate) objects: Vec<ListedObject>,
    /// Only with [`Depth::Children`].
    directories: Vec<String>,
    pub(crate) next: Option<PageStart>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    Children,
    Descendants,
}

impl Bucket {
    /// Lists the objects at any depth under `dir`.
    pub(crate) fn list_page(&self, dir: &Path, start: PageStart) -> io::Result<Page> {
        self.with_retries(dir, move |client, key| request_page(client, key, Depth::Descendants, start))
    }

    /// Returns the first objects under `dir`, or none if the credentials may not list it.
    pub(crate) fn probe(&self, dir: &Path) -> io::Result<Vec<ListedObject>> {
        self.with_retries(dir, async |client, key| {
            match request_page(client, key, Depth::Descendants, PageStart::First).await {
                Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => Ok(Vec::new()),
                page => page.map(|page| page.objects),
            }
        })
    }

    /// Returns the names of the objects and directories directly under `dir`.
    pub(super) fn list_children(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let mut next = Some(PageStart::First);
        while let Some(start) = next {
            let page =
                self.with_retries(dir, move |client, key| request_page(client, key, Depth::Children, start))?;
            names.extend(page.objects.into_iter().map(|object| object.name));
            names.extend(page.directories.iter().map(|name| name.trim_end_matches('/').to_owned()));
            next = page.next;
        }

        // The marker of `dir` itself.
        names.retain(|name| !name.is_empty());
        Ok(names)
    }
}

pub(super) async fn request_page(
    client: S3Client,
    dir: Key,
    depth: Depth,
    start: PageStart,
) -> Result<Page, BucketError> {
    let prefix = if dir.as_ref().is_empty() { String::new() } else { format!("{dir}/") };
    let mut url = format!("{}?list-type=2&encoding-type=url", client.bucket_url);
    let mut append = |name: &str, value: &str| {
        url.push_str(&format!("&{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
    };
    append("prefix", &prefix);
    if depth == Depth::Children {
        append("delimiter", "/");
    } else if cfg!(test) {
        // So that a few objects fill several pages.
        append("max-keys", "10");
    }
    match start {
        PageStart::First => {}
        PageStart::Token(token) => append("continuation-token", &token),
        PageStart::AfterDirectory(name) => append("start-after", &format!("{prefix}{name}{}", char::MAX)),
    }

    let response = client.get(&url, &[]).await?;
    let body = read_body(response.into_body().bytes_stream(), Vec::new(), MAX_PAGE_BYTES).await?;
    let body = String::from_utf8_lossy(&body);
    parse_page(&body, &prefix).ok_or(BucketError::Protocol("its listing is invalid"))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListBucketResult {
    /// Required, so that no other document counts as an empty listing.
    is_truncated: bool,
    next_continuation_token: Option<String>,
    encoding_type: Option<String>,
    #[serde(default)]
    contents: Vec<ObjectElement>,
    #[serde(default)]
    common_prefixes: Vec<PrefixElement>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ObjectElement {
    key: String,
    size: u64,
    #[serde(default)]
    e_tag: String,
    last_modified: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PrefixElement {
    prefix: String,
}

fn parse_page(body: &str, prefix: &str) -> Option<Page> {
    let result: ListBucketResult = quick_xml::de::from_str(body).ok()?;
    let is_encoded = result.encoding_type.as_deref() == Some("url");
    let relative_name = |mut key: String| {
        if is_encoded {
            key = percent_decode_str(&key.replace('+', " ")).decode_utf8_lossy().into_owned();
        }
        key.strip_prefix(prefix).map(str::to_owned)
    };

    let mut page = Page { objects: Vec::new(), directories: Vec::new(), next: None };
    for object in result.contents {
        let modified: jiff::Timestamp = object.last_modified.parse().ok()?;
        page.objects.push(ListedObject {
            name: relative_name(object.key)?,
            size: object.size,
            etag: object.e_tag,
            modified_ns: u64::try_from(modified.as_nanosecond()).unwrap_or_default(),
        });
    }
    for directory in result.common_prefixes {
        page.directories.push(relative_name(directory.prefix)?);
    }
    if result.is_truncated {
        page.next = Some(PageStart::Token(result.next_continuation_token.filter(|token| !token.is_empty())?));
    }
    Some(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_decoded_exactly() {
        let parse = |encoding: &str, key: &str| {
            let body = format!(
                "<R><IsTruncated>false</IsTruncated>{encoding}<Contents><Key>in/{key}</Key><Size>1</Size>\
                 <LastModified>2024-01-01T00:00:00.000Z</LastModified></Contents></R>"
            );
            parse_page(&body, "in/").unwrap().objects.remove(0).name
        };
        assert_eq!(parse("<EncodingType>url</EncodingType>", "/a+b%2B%25%0D/"), "/a b+%\r/");
        assert_eq!(parse("", "a+%20&amp;"), "a+%20&");
    }

    #[test]
    fn another_document_or_a_partial_listing_is_not_a_complete_one() {
        for body in ["", "<html><body>Sign in</body></html>", "<R><IsTruncated>true</IsTruncated></R>"] {
            assert!(parse_page(body, "").is_none(), "{body}");
        }
    }
}
