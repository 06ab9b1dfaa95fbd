//! Binding a TCP listener, with errors that name the flag to change.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
};

use tokio::net::TcpListener;

/// A listener could not be bound. The message suggests a fix.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on {address} for {service}: {source}; {}", hint(source, flag))]
pub struct ListenError {
    service: &'static str,
    flag: &'static str,
    address: SocketAddr,
    source: io::Error,
}

fn hint(error: &io::Error, flag: &str) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => format!("stop the process that uses it, or choose another address with {flag}"),
        ErrorKind::AddrNotAvailable => format!("pass an address of this host with {flag}"),
        ErrorKind::PermissionDenied => format!("choose a port of 1024 or above with {flag}, or run as root"),
        _ => format!("choose another address with {flag}"),
    }
}

/// Binds `address` and returns the listener with its local address, which has the actual port if port 0 was requested.
///
/// `service` and `flag` only appear in the error: they name what is served and the flag that sets the address.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn listen(
    address: SocketAddr,
    service: &'static str,
    flag: &'static str,
) -> Result<(TcpListener, SocketAddr), ListenError> {
    let listener = match crate::inherited::take_listener(address) {
        Some(listener) => TcpListener::from_std(listener),
        None => TcpListener::bind(address).await,
    };
    let bound = listener.and_then(|listener| listener.local_addr().map(|address| (listener, address)));
    bound.map_err(|source| ListenError { service, flag, address, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listen_error_names_address_cause_and_flag() {
        let (_taken, address) = listen(SocketAddr::from(([127, 0, 0, 1], 0)), "this", "--this").await.unwrap();
        let message = listen(address, "that", "--that").await.unwrap_err().to_string();
        let prefix = format!("failed to listen on {address} for that: Address already in use");
        assert!(
            message.starts_with(&prefix) && message.ends_with("or choose another address with --that"),
            "{message}"
        );
        let non_local = SocketAddr::from(([192, 0, 2, 1], 0));
        let message = listen(non_local, "that", "--that").await.unwrap_err().to_string();
        assert!(message.ends_with("pass an address of this host with --that"), "{message}");
    }
}
