//! Listening where an option says.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
};

use tokio::net::TcpListener;

/// An address at which nothing can be served.
#[derive(Debug, thiserror::Error)]
#[error("cannot serve {what} at {address}: {source}: {}", advice(source, option))]
pub struct CannotListen {
    what: &'static str,
    option: &'static str,
    address: SocketAddr,
    source: io::Error,
}

fn advice(error: &io::Error, option: &str) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => format!("stop what uses it, or choose another with {option}"),
        ErrorKind::AddrNotAvailable => format!("give an address of this machine with {option}"),
        ErrorKind::PermissionDenied => format!("choose a port from 1024 on with {option}, or run it as root"),
        _ => format!("choose another with {option}"),
    }
}

/// Listens at `address`, which `option` says, to serve `what`; and the address with its port, where port 0 took a free one.
///
/// # Errors
/// When the address is not to be had, with what to do about it.
pub async fn listen(
    address: SocketAddr,
    what: &'static str,
    option: &'static str,
) -> Result<(TcpListener, SocketAddr), CannotListen> {
    let listener = TcpListener::bind(address).await;
    let found = listener.and_then(|listener| listener.local_addr().map(|address| (listener, address)));
    found.map_err(|source| CannotListen { what, option, address, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn whoever_cannot_listen_is_told_where_why_and_what_to_do() {
        let (_taken, address) = listen(SocketAddr::from(([127, 0, 0, 1], 0)), "this", "--this").await.unwrap();
        let refused = listen(address, "that", "--that").await.unwrap_err().to_string();
        let begin = format!("cannot serve that at {address}: Address already in use");
        assert!(refused.starts_with(&begin) && refused.ends_with("or choose another with --that"), "{refused}");
        let elsewhere = SocketAddr::from(([192, 0, 2, 1], 0));
        let refused = listen(elsewhere, "that", "--that").await.unwrap_err().to_string();
        assert!(refused.ends_with("give an address of this machine with --that"), "{refused}");
    }
}
