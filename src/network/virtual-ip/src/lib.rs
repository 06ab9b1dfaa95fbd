//! A virtual IP that moves between the hosts of one L2 segment. The caller elects the holder.
//!
//! The address is a lease that the kernel enforces: its lifetime is one second, so a holder that is paused or killed loses it.
//! Any other address change on the host restarts the kernel's one-second expiry timer, so the removal comes between one and
//! two seconds after the last renewal.
//!
//! The address is deprecated and has no subnet, so the kernel prefers the host's own as a source. `node-network` recognizes it
//! by those properties, and ignores it and its renewals.

mod announce;
mod link;
#[cfg(test)]
mod tests;

use std::{
    io,
    net::IpAddr,
    time::{Duration, Instant},
};

use crate::link::Link;

/// The interval at which the holder calls [`VirtualIp::renew`].
pub const RENEW_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest lifetime that the kernel accepts.
const LIFETIME_SECONDS: u32 = 1;
/// A new holder announces with every renewal for this long, because its predecessor may still respond to ARP and NDP.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(3);
/// The interval of later announcements, for neighbours that were partitioned during the takeover.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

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

/// A virtual IP in the calling thread's network namespace. All methods block on netlink.
#[derive(Debug)]
pub struct VirtualIp {
    ip: IpAddr,
    lease: Option<Lease>,
}

#[derive(Debug)]
struct Lease {
    link: Link,
    acquired: Instant,
    next_announcement: Instant,
}

impl VirtualIp {
    /// Like [`Self::open`], without any check.
    pub fn new(ip: IpAddr) -> Self {
        Self { ip, lease: None }
    }

    /// Checks that this host can hold `ip`, and removes it if a crashed process has left it.
    ///
    /// # Errors
    /// Fails without privileges, or unless `ip` is a spare address of a local subnet.
    pub fn open(ip: IpAddr) -> Result<Self, Error> {
        announce::open_socket(ip)?;
        Link::find(ip)?.delete_address(ip)?;
        Ok(Self::new(ip))
    }

    /// Holds the IP for another second, and announces it if that is due.
    ///
    /// # Errors
    /// Fails if the interface is down or deleted. After [`Self::release`], the next call looks it up again.
    pub fn renew(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        let lease = match self.lease.take() {
            Some(lease) => lease,
            None => Lease { link: Link::find(self.ip)?, acquired: now, next_announcement: now },
        };
        let lease = self.lease.insert(lease);

        let mac = lease.link.mac_if_up()?;
        lease.link.replace_address(self.ip)?;

        // A failed send, as on a full transmit queue, is repeated with the next renewal.
        let is_announced = now >= lease.next_announcement && announce::send(self.ip, lease.link.index, mac).is_ok();
        if is_announced && now >= lease.acquired + TAKEOVER_PERIOD {
            lease.next_announcement = now + ANNOUNCE_INTERVAL;
        }
        Ok(())
    }

    /// Removes the IP, if this host holds it.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request. The address still expires.
    pub fn release(&mut self) -> Result<(), Error> {
        let Some(mut lease) = self.lease.take() else { return Ok(()) };
        Ok(lease.link.delete_address(self.ip)?)
    }
}
