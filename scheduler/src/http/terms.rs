//! Read options of a request: gzip (`Accept-Encoding`), consistency (`?consistent=true`) and conditional GET
//! (`If-None-Match`).

use axum::extract::Request;
use hyper::Method;
use hyper::header::IF_NONE_MATCH;
use tepui_proto::plain::pairs;

use crate::http::gzip;

/// Read options parsed from a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Terms {
    pub(crate) gzip: bool,
    /// The read must include every write that was acknowledged before the request.
    pub(crate) consistent: bool,
    /// The ETags in `If-None-Match`.
    known: Vec<String>,
    /// Whether ETags apply, which is the case only for GET and HEAD.
    tagged: bool,
}

impl Terms {
    pub(crate) fn of(request: &Request) -> Terms {
        let query = request.uri().query().unwrap_or_default();
        let tags = request.headers().get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
        let tags = tags.flat_map(|list| list.split(',')).map(|tag| weak(tag.trim()).to_owned());
        Terms {
            gzip: gzip::wanted(request.headers()),
            consistent: pairs(query).any(|(name, value)| name == "consistent" && value == "true"),
            known: tags.collect(),
            tagged: matches!(*request.method(), Method::GET | Method::HEAD),
        }
    }

    /// Returns whether the response gets an ETag.
    pub(crate) fn tagged(&self) -> bool {
        self.tagged
    }

    /// Returns whether the client already has the version with this ETag.
    pub(crate) fn knows(&self, tag: &str) -> bool {
        self.tagged && self.known.iter().any(|known| known == "*" || known == weak(tag))
    }
}

/// Strips the weakness prefix, for the weak comparison of ETags (RFC 9110, 8.8.3.2).
fn weak(tag: &str) -> &str {
    tag.strip_prefix("W/").unwrap_or(tag)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn terms(method: Method, uri: &str, tags: &[&str]) -> Terms {
        let mut request = Request::builder().method(method).uri(uri);
        for tag in tags {
            request = request.header(IF_NONE_MATCH, *tag);
        }
        Terms::of(&request.body(Body::empty()).unwrap())
    }

    #[test]
    fn tags_are_compared_weakly_and_only_for_reads() {
        assert!(terms(Method::GET, "/", &[r#""a", W/"b""#]).knows(r#"W/"b""#));
        assert!(terms(Method::GET, "/", &[r#""a""#, r#""b""#]).knows(r#"W/"b""#));
        assert!(terms(Method::GET, "/", &["*"]).knows(r#"W/"b""#));
        assert!(!terms(Method::GET, "/", &[r#""bb""#]).knows(r#"W/"b""#));
        assert!(!terms(Method::GET, "/", &[]).knows(r#"W/"b""#));
        assert!(!terms(Method::POST, "/", &["*"]).knows(r#"W/"b""#));
    }

    #[test]
    fn only_consistent_true_requests_a_consistent_read() {
        assert!(terms(Method::GET, "/state?a=b&consistent=true", &[]).consistent);
        for uri in ["/state", "/state?consistent", "/state?consistent=false", "/state?inconsistent=true"] {
            assert!(!terms(Method::GET, uri, &[]).consistent, "{uri}");
        }
    }
}
