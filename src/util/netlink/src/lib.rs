//! Netlink requests and notifications, for the message types of the `netlink-packet-*` crates.
//!
//! A socket belongs to the network namespace of the thread that opened it, whichever thread uses it later.

mod connection;
mod monitor;
mod packet;
pub mod rtnetlink;

pub use connection::{Connection, RequestError};
pub use monitor::{Monitor, Notification};
pub use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
