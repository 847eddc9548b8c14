//! The paths of the tunnel: which server a request is for, and which routes it may reach there.

use axum::extract::Request;
use hyper::Uri;

use crate::http::access::endpoints::AuthEndpoint;
use crate::http::access::guard::{self, Guard};
use crate::http::route::{self, Route};

const PREFIX: &str = "/tepui/v1/tunnel/";
/// What `exec`, `attach` and copies of volumes need.
const AGENT_PATHS: [&str; 3] = ["/health", "/api/v1", "/tepui/v1/volumes"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    Master { address: String, route: Route },
    Agent { id: String },
}

impl Destination {
    /// Returns the route by whose rules this master admits the request.
    pub(crate) fn route(&self) -> Route {
        match self {
            Self::Master { route, .. } => *route,
            Self::Agent { .. } => Route::Tunnel,
        }
    }
}

/// Removes the tunnel's prefix from a request that may pass, and returns its destination if that is another server.
pub(crate) fn unwrap_request(request: &mut Request, own_address: &str) -> Option<Destination> {
    let (destination, uri) = parse(request.uri())?;
    *request.uri_mut() = uri;

    match destination {
        Destination::Master { address, .. } if address == own_address => None,
        other => Some(other),
    }
}

fn parse(uri: &Uri) -> Option<(Destination, Uri)> {
    let (kind, rest) = uri.path_and_query()?.as_str().strip_prefix(PREFIX)?.split_once('/')?;
    let (name, inner) = rest.split_at(rest.find('/')?);
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(inner.parse().ok()?);
    let inner = Uri::from_parts(parts).ok()?;

    // The HTTP client resolves dot segments, which would lead to another route than the one that was admitted.
    let path = inner.path();
    if name.contains('?') || reqwest::Url::parse(&format!("http://localhost{path}")).ok()?.path() != path {
        return None;
    }

    let destination = match kind {
        "master" => {
            let route = route::find(path).filter(|route| is_for_programs(*route))?;
            Destination::Master { address: name.to_owned(), route }
        }
        "agent" if AGENT_PATHS.contains(&path) => Destination::Agent { id: name.to_owned() },
        _ => return None,
    };
    Some((destination, inner))
}

/// Leaves out the protocols between servers, the dashboard's pages, and the tunnel itself.
fn is_for_programs(route: Route) -> bool {
    guard::for_route(route) != Guard::Server
        && !matches!(route, Route::Tunnel | Route::Asset(_) | Route::Auth(AuthEndpoint::Session))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_tail(tail: &str) -> Option<(Destination, Uri)> {
        parse(&format!("{PREFIX}{tail}").parse().unwrap())
    }

    #[test]
    fn the_rest_of_the_path_and_the_query_are_kept() {
        let (destination, uri) = parse_tail("master/[::1]:5050/api/v1/scheduler?a=%2F").unwrap();
        assert_eq!(
            destination,
            Destination::Master { address: "[::1]:5050".into(), route: Route::Scheduler }
        );
        assert_eq!(uri, "/api/v1/scheduler?a=%2F");

        let (destination, uri) = parse_tail("agent/a-S1/tepui/v1/volumes?id=v").unwrap();
        assert_eq!(destination, Destination::Agent { id: "a-S1".into() });
        assert_eq!(uri, "/tepui/v1/volumes?id=v");
    }

    #[test]
    fn only_the_routes_of_clients_pass() {
        for tail in [
            "master/a:1",
            "master/a:1/",
            "master/a:1?/health",
            "master/a:1/tepui/v1/security/keys",
            "master/a:1/tepui/v1/tunnel/master/b:1/health",
            "master/a:1/health/../tepui/v1/agent",
            "master/a:1/health/%2e%2E/tepui/v1/agent",
            "agent/a/api/v1/executor",
            "agent/a/files/read",
            "host/a:1/health",
        ] {
            assert_eq!(parse_tail(tail), None, "{tail}");
        }
    }
}
