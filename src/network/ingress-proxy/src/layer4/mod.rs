//! Relays the traffic of TLS, TCP and UDP routes.

mod datagram_socket;
mod tcp;
mod udp;

pub use datagram_socket::DatagramSocket;
pub use tcp::{relay_tcp, route};
pub use udp::relay_udp;
