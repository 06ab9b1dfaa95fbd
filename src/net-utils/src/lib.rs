//! Networking helpers shared by the servers and proxies: listeners, TCP and UDP relays, and TLS configuration.

mod accept;
mod datagrams;
mod gather;
mod listen;
mod relay;
pub mod tls;
pub mod unix;

pub use accept::accept;
pub use datagrams::relay_datagrams;
pub use gather::Gather;
pub use listen::{CannotListen, listen};
pub use relay::relay;
