//! The error of link, route and firewall operations.

use std::io;

/// A failed change to the network configuration.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A syscall or netlink request failed.
    #[error("failed to {action}: {source}")]
    System {
        /// The operation, as a verb phrase.
        action: String,
        /// The underlying error.
        source: io::Error,
    },
    /// An nftables or conntrack operation failed.
    #[error(transparent)]
    Nftables(#[from] nftables::Error),
}

/// Returns a `map_err` closure for a failure to perform `action`.
pub fn failed<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> NetworkError {
    move |source| NetworkError::System { action: action.into(), source: source.into() }
}
