//! Network addresses of the form `host:port`. An IPv6 literal has brackets in an address, and none as a host.

use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};

/// Returns `host:port`, with brackets around an IPv6 literal.
pub fn join(host: &str, port: impl Display) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Splits an address into its host and port. Returns `None` if either is missing, or if an IPv6 literal lacks its
/// brackets, which makes the port ambiguous.
#[must_use]
pub fn split(address: &str) -> Option<(&str, u16)> {
    let (written, port) = address.rsplit_once(':')?;
    let host = unbracket(written);
    let is_valid = host != written || !(host.is_empty() || host.contains([':', '[', ']']));
    is_valid.then_some((host, port.parse().ok()?))
}

/// Removes the brackets around an IPv6 literal. Returns any other host unchanged.
#[must_use]
pub fn unbracket(host: &str) -> &str {
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    inner.filter(|inner| inner.parse::<Ipv6Addr>().is_ok()).unwrap_or(host)
}

/// Returns whether a host is `localhost` or a loopback address. Resolves no names.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || unbracket(host).parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ipv6_literals_get_brackets() {
        for (host, address) in [("m1", "m1:80"), ("10.0.0.1", "10.0.0.1:80"), ("fd00::1", "[fd00::1]:80")] {
            assert_eq!(join(host, 80), address);
            assert_eq!(split(address), Some((host, 80)));
        }
        assert_eq!(join("[::1]", 80), "[::1]:80");
    }

    #[test]
    fn incomplete_and_ambiguous_addresses_are_rejected() {
        for address in ["", "m1", ":80", "m1:", "m1:65536", "::1", "::1:80", "[::1]", "[m1]:80", "[::1:80"] {
            assert_eq!(split(address), None, "{address}");
        }
    }
}
