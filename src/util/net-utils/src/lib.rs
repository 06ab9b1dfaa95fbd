//! Networking helpers shared by the servers and proxies: listeners, connection limits, TCP and UDP relays, TLS configuration,
//! one-shot HTTP requests, HTTP proxies, detection of dead peers, and discovery of servers on the LAN.

#[cfg(target_os = "linux")]
mod accept;
mod coalesce;
#[cfg(target_os = "linux")]
pub mod connections;
#[cfg(target_os = "linux")]
pub mod descriptors;
mod fallback;
pub mod http1;
pub mod http_limits;
#[cfg(target_os = "linux")]
pub mod inherited;
#[cfg(target_os = "linux")]
pub mod keepalive;
#[cfg(target_os = "linux")]
pub mod lan_discovery;
#[cfg(target_os = "linux")]
mod listen;
pub mod negotiation;
pub mod proxy;
mod relay;
pub mod retry_after;
#[cfg(target_os = "linux")]
pub mod seqpacket;
pub mod tls;
mod udp;
#[cfg(target_os = "linux")]
pub mod unix;

#[cfg(target_os = "linux")]
pub use accept::{accept, accept_inheritable};
pub use coalesce::CoalescingStream;
pub use fallback::with_fallback;
#[cfg(target_os = "linux")]
pub use listen::{ListenError, listen};
pub use relay::relay;
pub use udp::relay_datagrams;
