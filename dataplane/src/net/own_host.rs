//! The defence of the HTTP endpoints against DNS rebinding.

use std::net::IpAddr;

/// Returns true for the hosts that a foreign DNS server cannot point at this node.
pub fn is_own_host(host: &str, advertised: &str) -> bool {
    let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
    is_address || host.eq_ignore_ascii_case("localhost") || host.eq_ignore_ascii_case(advertised)
}
