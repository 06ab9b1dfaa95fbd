//! Rejects a loopback address for a server whose peers are on other hosts. It would become a member that they can never
//! reach.

use std::net::IpAddr;

/// A server advertises a loopback address while another server is on a different host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "other servers cannot reach this one at the loopback address {own}, and {other} is on another host; pass a \
    reachable address with --listen, such as 10.0.0.1:6443"
)]
pub struct UnreachableAddress {
    own: String,
    other: String,
}

/// Compares this server's address with those of `others`, all as `HOST:PORT`.
///
/// # Errors
/// Fails if `own` is a loopback address and one of `others` is not.
pub fn check<'a>(own: &str, others: impl IntoIterator<Item = &'a str>) -> Result<(), UnreachableAddress> {
    if !is_loopback(own) {
        return Ok(());
    }
    match others.into_iter().find(|other| !is_loopback(other)) {
        Some(other) => Err(UnreachableAddress { own: own.to_owned(), other: other.to_owned() }),
        None => Ok(()),
    }
}

/// Whether the host of a `HOST:PORT` address is `localhost` or a loopback IP.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_address_requires_loopback_peers() {
        let (local, remote) = ("127.0.0.1:6443", "10.0.0.1:6443");
        for (own, others, allowed) in [
            (local, &[][..], true),
            (local, &["127.0.0.1:7", "[::1]:7", "localhost:7"], true),
            (remote, &[remote, local], true),
            (local, &["127.0.0.1:7", remote], false),
            ("[::1]:6443", &["server.example:6443"], false),
        ] {
            assert_eq!(check(own, others.iter().copied()).is_ok(), allowed, "{own} {others:?}");
        }

        let error = check(local, [remote]).unwrap_err().to_string();
        assert!(error.contains("127.0.0.1:6443") && error.contains("--listen"), "{error}");
    }
}
