//! Networking helpers shared by the servers and proxies: listeners, connection limits, TCP and UDP relays, and TLS configuration.

mod accept;
mod coalesce;
pub mod connections;
mod listen;
mod relay;
pub mod tls;
mod udp;
pub mod unix;

pub use accept::accept;
pub use coalesce::CoalescingStream;
pub use listen::{ListenError, listen};
pub use relay::relay;
pub use udp::relay_datagrams;
