//! The crate's error type.

use std::io;

use netlink::RequestError;
use nix::errno::Errno;

/// The reason why an operation failed. The kernel's ruleset is unchanged then.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel has no nftables.
    #[error("the kernel does not support nftables (CONFIG_NF_TABLES, CONFIG_NF_TABLES_INET): {0}")]
    Unsupported(#[source] io::Error),
    /// The process lacks `CAP_NET_ADMIN`.
    #[error("nftables requires CAP_NET_ADMIN")]
    PermissionDenied,
    /// The kernel rejected one request. For a rule, `ENOENT` may mean that the kernel lacks one of its expressions.
    #[error("failed to {action}: {source}")]
    Rejected {
        /// The request, such as `add a rule to chain input of nftables table coracle-node`.
        action: String,
        /// The kernel's errno.
        source: io::Error,
    },
}

impl Error {
    /// Whether the kernel lacks nftables, a chain type or an expression. A table that refers to an undefined chain or set gets the same
    /// errno.
    pub fn is_missing_feature(&self) -> bool {
        match self {
            Self::Unsupported(_) => true,
            Self::PermissionDenied => false,
            Self::Rejected { source, .. } => {
                matches!(source.raw_os_error().map(Errno::from_raw), Some(Errno::ENOENT | Errno::EOPNOTSUPP))
            }
        }
    }

    /// For a request to another subsystem of nfnetlink, which the kernel has only with `option`.
    pub(crate) fn from_subsystem(action: &str, option: &str, source: io::Error) -> Self {
        // nfnetlink's response for a subsystem that does not exist.
        let action = match source.kind() {
            io::ErrorKind::InvalidInput => format!("{action}, which needs a kernel with {option}"),
            _ => action.to_owned(),
        };
        Self::Rejected { action, source }
    }

    pub(crate) fn new(action: impl Into<String>, error: RequestError) -> Self {
        // A kernel without the subsystem or the family rejects the first requests, which are valid on every other kernel.
        let is_basic = error.index.is_none_or(|index| index <= 1);
        match Errno::from_raw(error.source.raw_os_error().unwrap_or_default()) {
            Errno::EPERM => Self::PermissionDenied,
            Errno::EPROTONOSUPPORT | Errno::EAFNOSUPPORT | Errno::EOPNOTSUPP if is_basic => {
                Self::Unsupported(error.source)
            }
            _ => Self::Rejected { action: action.into(), source: error.source },
        }
    }
}
