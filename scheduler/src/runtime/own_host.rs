//! The IP address of a master that listens on all interfaces.

use std::net::IpAddr;

use tepui_proto::address;
use tepui_scheduler_core::MasterIdentity;
use tepui_tls::resolver;

/// Starts the lookup that an election will need.
pub(super) fn prefetch(identity: &MasterIdentity) {
    if has_wildcard(identity) {
        resolver::prefetch(&address::join(&identity.hostname, identity.port));
    }
}

/// Returns the last known address of the advertised host. An election must not wait for the name server.
pub(super) fn find_advertised_ip(identity: &MasterIdentity) -> Option<String> {
    if !has_wildcard(identity) {
        return None;
    }
    if let Ok(ip) = identity.hostname.parse::<IpAddr>() {
        return Some(ip.to_string());
    }

    let advertised = address::join(&identity.hostname, identity.port);
    let known_hosts = resolver::export([advertised.as_str()]);
    known_hosts.split(',').next()?.split_once('=').map(|(_, ip)| ip.to_owned())
}

fn has_wildcard(identity: &MasterIdentity) -> bool {
    identity.ip.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wildcard_is_replaced_by_the_advertised_address() {
        resolver::import("own-host.test=192.0.2.7");
        for (ip, hostname, expected) in [
            ("0.0.0.0", "own-host.test", Some("192.0.2.7")),
            ("::", "192.0.2.8", Some("192.0.2.8")),
            ("0.0.0.0", "other-host.test", None),
            ("192.0.2.9", "own-host.test", None),
        ] {
            let identity =
                MasterIdentity { ip: ip.to_owned(), hostname: hostname.to_owned(), ..Default::default() };
            assert_eq!(find_advertised_ip(&identity).as_deref(), expected);
        }
    }
}
