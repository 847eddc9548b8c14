//! The S3 bucket `b` in memory, which counts its requests. It has what a small stream needs: no pages and no parts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

#[derive(Default)]
pub(super) struct RequestCounts {
    pub(super) puts_and_listings: u32,
    /// Of objects under `in/`.
    pub(super) input_reads: u32,
    pub(super) other_output: u32,
}

#[derive(Default)]
struct BucketState {
    objects: BTreeMap<String, Bytes>,
    counts: RequestCounts,
}

pub(super) struct CountingBucket {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<BucketState>>,
    _server: JoinSet<std::io::Result<()>>,
}

impl CountingBucket {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;

        let state = Arc::new(Mutex::new(BucketState::default()));
        let shared = state.clone();
        let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
            let response = lock(&shared).respond(&method, &uri, &headers, body);
            std::future::ready(response.ok_or(StatusCode::BAD_REQUEST))
        };
        let router = axum::Router::new().fallback(handler);

        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, router).await });
        Ok(Self { address, state, _server: server })
    }

    pub(super) fn put(&self, key: &str, content: String) {
        lock(&self.state).objects.insert(key.to_owned(), content.into());
    }

    pub(super) fn get(&self, key: &str) -> Option<Bytes> {
        lock(&self.state).objects.get(key).cloned()
    }

    /// Returns the requests since the last call.
    pub(super) fn take_counts(&self) -> RequestCounts {
        std::mem::take(&mut lock(&self.state).counts)
    }
}

impl BucketState {
    /// Returns `None` for a malformed request.
    fn respond(&mut self, method: &Method, uri: &Uri, headers: &HeaderMap, body: Bytes) -> Option<Response> {
        let key = uri.path().strip_prefix("/b/").unwrap_or_default();
        match method.as_str() {
            "GET" if key.is_empty() => {
                self.counts.puts_and_listings += 1;
                self.list(uri)
            }
            "GET" if key.starts_with("in/") => {
                self.counts.input_reads += 1;
                self.read(key, headers)
            }
            "GET" => {
                self.counts.other_output += 1;
                self.read(key, headers)
            }
            "PUT" => {
                self.counts.puts_and_listings += 1;
                if headers.contains_key("if-none-match") && self.objects.contains_key(key) {
                    return Some(reject(StatusCode::PRECONDITION_FAILED, "PreconditionFailed"));
                }
                self.objects.insert(key.to_owned(), body);
                Some([("etag", "1")].into_response())
            }
            "POST" | "DELETE" => {
                self.counts.other_output += 1;
                let listed = String::from_utf8_lossy(&body);
                self.objects.retain(|other, _| other != key && !listed.contains(&format!(">{other}<")));
                Some("<DeleteResult/>".into_response())
            }
            _ => None,
        }
    }

    fn read(&self, key: &str, headers: &HeaderMap) -> Option<Response> {
        let Some(content) = self.objects.get(key) else {
            return Some(reject(StatusCode::NOT_FOUND, "NoSuchKey"));
        };
        let etag = ("etag", "1".to_owned());
        let Some(range) = headers.get("range") else {
            return Some(([etag], content.clone()).into_response());
        };

        let (first, last) = range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
        let first: usize = first.parse().ok()?;
        let last = last.parse::<usize>().ok()?.min(content.len().checked_sub(1)?);
        let extent = ("content-range", format!("bytes {first}-{last}/{}", content.len()));
        Some(
            (StatusCode::PARTIAL_CONTENT, [etag, extent], content.get(first..=last)?.to_vec())
                .into_response(),
        )
    }

    fn list(&self, uri: &Uri) -> Option<Response> {
        let url = reqwest::Url::parse(&format!("http://127.0.0.1{uri}")).ok()?;
        let query: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
        let prefix = query.get("prefix")?;

        let mut body = "<R><IsTruncated>false</IsTruncated>".to_owned();
        for (key, content) in &self.objects {
            if key.starts_with(prefix) && Some(key) > query.get("start-after") {
                body.push_str(&format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><ETag>1</ETag>\
                     <LastModified>1970-01-01T00:00:00Z</LastModified></Contents>",
                    content.len()
                ));
            }
        }
        Some((body + "</R>").into_response())
    }
}

fn reject(status: StatusCode, code: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code></Error>")).into_response()
}

fn lock(state: &Mutex<BucketState>) -> MutexGuard<'_, BucketState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
