//! A virtual IP that moves between the hosts of one L2 segment.
//!
//! ```text
//!   server, node ─► candidate ─► driver ─┬─ election   decides, without I/O
//!                                        ├─ link       assigns the address
//!                                        └─ socket     sends and receives ARP or NDP, which `packet` encodes
//! ```
//!
//! The address is a lease that the kernel enforces: its lifetime is one second, so a holder that is paused or killed
//! loses it. Any other address change on the host restarts the kernel's one-second expiry timer, so the removal comes
//! between one and two seconds after the last renewal.
//!
//! The address is deprecated and has no subnet, so the kernel prefers the host's own as a source. `node-network`
//! recognizes it by those properties, and ignores it and its renewals.

mod candidate;
mod driver;
mod election;
#[cfg(test)]
mod fuzz;
mod link;
mod packet;
mod socket;
#[cfg(test)]
mod tests;

use std::{io, net::IpAddr};

pub use crate::{
    candidate::{Candidate, keep_until_exec},
    election::{OVERLAP, RENEW_INTERVAL, Rank},
};

/// The shortest lifetime that the kernel accepts.
const LIFETIME_SECONDS: u32 = 1;

type Mac = [u8; 6];

/// The reason that this host cannot hold a virtual IP. Each message follows a mention of the IP.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process may not change addresses or open raw sockets.
    #[error("it requires root, or CAP_NET_ADMIN and CAP_NET_RAW")]
    Unprivileged,
    /// No neighbour would resolve the IP to this host.
    #[error("it is not in the subnet of any Ethernet or Wi-Fi interface; choose an unused IP in the servers' subnet")]
    NoSubnet,
    /// The named interface already has the IP.
    #[error("it is this host's own address on {0}; choose an unused IP in the servers' subnet")]
    HostAddress(String),
    /// The IP is the subnet's network or broadcast address.
    #[error("it is a reserved address of {0}; choose an unused IP in that subnet")]
    Reserved(ipnet::IpNet),
    /// The named interface is down or has no carrier.
    #[error("interface {0} is down")]
    LinkDown(String),
    /// Another syscall or netlink error.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::PermissionDenied { Self::Unprivileged } else { Self::Io(error) }
    }
}

/// Checks that this host can hold `ip`. Blocks on netlink.
///
/// # Errors
/// Fails without privileges, or unless `ip` is a spare address of a local subnet.
pub fn check(ip: IpAddr) -> Result<(), Error> {
    socket::open_unbound(ip)?;
    link::Link::find(ip).map(drop)
}
