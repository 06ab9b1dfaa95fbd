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
    /// The kernel lacks a feature that the Pod links of the userspace datapath use.
    #[error(
        "a Linux Pod without hostNetwork needs a kernel with CONFIG_NF_TABLES_INET, CONFIG_NFT_NAT and CONFIG_NFT_MASQ: {0}; \
         `coracle doctor` names the modules to install"
    )]
    NoMasquerading(#[source] nftables::Error),
}

/// Returns a `map_err` closure for a failure to perform `action`.
pub fn failed<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> NetworkError {
    move |source| NetworkError::System { action: action.into(), source: source.into() }
}
