//! The agent's advertised address, and the diagnosis of addresses that cannot work.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use tepui_proto::address;

use crate::config::Config;
use crate::error::Error;

/// Returns the IP address to advertise: the listen address or, if that is unspecified, the local address of the route
/// to the first master.
pub(crate) fn advertised_ip(config: &Config) -> IpAddr {
    if !config.ip.is_unspecified() {
        return config.ip;
    }

    let master = config.masters.first().map_or("", String::as_str);
    let route = |from: IpAddr| {
        let socket = UdpSocket::bind((from, 0))?;
        // Sends nothing; it only selects a route.
        socket.connect(master).or_else(|_| socket.connect(list_last_addresses(master).as_slice()))?;
        socket.local_addr()
    };

    let found = match route(Ipv4Addr::UNSPECIFIED.into()) {
        Err(_) if config.ip.is_ipv6() => route(config.ip),
        found => found,
    };
    found.map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip())
}

/// Lists the stored addresses of a master's name, with an arbitrary port.
fn list_last_addresses(master: &str) -> Vec<SocketAddr> {
    let known_hosts = tepui_tls::resolver::export([master]);
    let ips = known_hosts.split(',').filter_map(|pair| pair.split_once('=')?.1.parse::<IpAddr>().ok());
    ips.map(|ip| SocketAddr::new(ip, 1)).collect()
}

/// Warns about each unusable master address. Fails if none is left, including the `stored` ones.
pub(crate) fn check_masters(masters: &[String], stored: &[String]) -> Result<(), Error> {
    let describe = |master: &String| Some(format!("--masters: {master:?} {}", find_mistake(master)?));
    let mut mistakes: Vec<String> = masters.iter().filter_map(describe).collect();
    if stored.is_empty() && !masters.is_empty() && mistakes.len() == masters.len() {
        return Err(Error::Config(mistakes.swap_remove(0)));
    }

    for mistake in mistakes {
        tracing::warn!("{mistake}");
    }
    for master in masters.iter().filter(|master| !master.contains(':') || master.ends_with(']')) {
        tracing::warn!("--masters: {master:?} has no port; masters listen on 5050 by default");
    }
    Ok(())
}

fn find_mistake(master: &str) -> Option<&'static str> {
    if master.contains('=') {
        Some("is in the form for `tepui master`; an agent needs HOST:API_PORT")
    } else if master.contains("://") {
        Some("is a URL; write HOST:API_PORT without a scheme")
    } else {
        let is_invalid = reqwest::Url::parse(&format!("http://{master}")).is_err();
        is_invalid.then_some("is not HOST:API_PORT, such as m1:5050 or [fd00::1]:5050")
    }
}

/// Warns if the masters seem to be on other hosts and cannot reach this agent. Tasks run nevertheless.
pub(crate) fn warn_if_unreachable(masters: &[String], advertised: IpAddr) {
    let mut hosts = masters.iter().filter_map(|master| Some(address::split(master)?.0));
    if advertised.is_loopback()
        && let Some(master) = hosts.find(|host| !address::is_loopback(host))
    {
        tracing::warn!(
            "this agent advertises the loopback address {advertised}, but a master is at {master}: other hosts \
             cannot reach its logs, sandboxes and tasks; set --ip to an address of this host"
        );
    }
}
