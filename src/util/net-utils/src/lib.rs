//! Networking helpers shared by the servers and proxies: listeners, connection limits, TCP and UDP relays, TLS configuration,
//! one-shot HTTP requests, detection of dead peers, and discovery of servers on the LAN.

mod accept;
mod coalesce;
pub mod connections;
pub mod http1;
pub mod inherited;
pub mod keepalive;
pub mod lan_discovery;
mod listen;
mod relay;
pub mod seqpacket;
pub mod tls;
mod udp;
pub mod unix;

pub use accept::{accept, accept_inheritable};
pub use coalesce::CoalescingStream;
pub use listen::{ListenError, listen};
pub use relay::relay;
pub use udp::relay_datagrams;
