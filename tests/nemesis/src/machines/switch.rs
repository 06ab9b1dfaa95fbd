//! A userspace Ethernet switch. One thread per port reads frames and forwards, drops or delays them.
//!
//! netem is missing from some kernels and cannot be loaded from a container, whereas this needs only `veth` and packet
//! sockets and can impair each direction separately. Frames are dropped and delayed individually, so TCP sees realistic
//! loss and reordering.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    io,
    os::fd::{AsRawFd, OwnedFd},
    sync::{
        Arc, OnceLock,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use nix::{
    libc,
    sys::socket::{
        AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind, recvfrom, send, setsockopt, socket,
        sockopt,
    },
};
use rand::RngExt;

use super::rules::Rules;

/// A machine's port number on the switch.
pub type Port = u8;

/// The maximum frame size: the MTU plus space for the Ethernet header.
const MAX_FRAME: usize = super::MTU + 64;
/// The receive buffer size of a port, in bytes.
const RECEIVE_BUFFER: usize = 4 << 20;
const BROADCAST: [u8; 6] = [0xff; 6];
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];

/// A delayed frame: delivery time, sequence number, destination and bytes.
type DelayedFrame = (Instant, u64, Port, Vec<u8>);

/// A switch whose ports are packet sockets on the peers of the machines' `veth` devices.
#[derive(Debug)]
pub struct Switch {
    rules: Rules,
    failure: Arc<OnceLock<String>>,
}

impl Switch {
    /// Starts forwarding between the sockets. The threads run until the process exits.
    pub fn start(ports: Vec<(Port, OwnedFd)>) -> Self {
        let rules = Rules::default();
        let failure = Arc::new(OnceLock::new());
        let ports = Arc::new(ports);
        let (delayed, receiver) = mpsc::channel::<DelayedFrame>();
        thread::spawn({
            let ports = ports.clone();
            move || deliver_delayed(&ports, &receiver)
        });

        for index in 0..ports.len() {
            let ports = ports.clone();
            let rules = rules.clone();
            let delayed = delayed.clone();
            let failure = failure.clone();
            thread::spawn(move || {
                let cause = forward(&ports, index, &rules, &delayed);
                // Only the first error is reported.
                let _ = failure.set(format!("switch failed on port {}: {cause}", ports[index].0));
            });
        }
        Self { rules, failure }
    }

    /// The first error that stopped a port. Violations after it are caused by the harness, not the cluster.
    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    /// The rules for dropping and delaying frames.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }
}

/// Opens a packet socket on a device in this thread's network namespace.
///
/// # Errors
/// Fails if the device does not exist or packet sockets are not permitted.
pub fn socket_on(device: &str) -> io::Result<OwnedFd> {
    let all = SockProtocol::EthAll;
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all)?;
    let address = nix::ifaddrs::getifaddrs()?
        .filter(|interface| interface.interface_name == device)
        .find_map(|interface| interface.address?.as_link_addr().copied())
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("device {device} not found")))?;
    bind(socket.as_raw_fd(), &address)?;
    // `rmem_max` may cap this. More frames are then dropped under load, and TCP retransmits them.
    setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
    Ok(socket)
}

/// Whether a frame goes to `port`, which is the last byte of a MAC address. The only broadcasts that pass are ARP's,
/// which a virtual IP needs. The machines' own ARP entries are static.
fn is_addressed_to(frame: &[u8], port: Port) -> bool {
    let Some(header) = frame.get(..14) else { return false };
    if header[..6] == BROADCAST {
        return header[12..] == ETHERTYPE_ARP;
    }
    header[..5] == super::MAC_PREFIX && header[5] == port
}

/// Forwards the frames that arrive on one port until an error occurs, and returns the error.
#[expect(clippy::disallowed_methods, reason = "packet loss is not reproducible anyway")]
fn forward(ports: &[(Port, OwnedFd)], index: usize, rules: &Rules, delayed: &Sender<DelayedFrame>) -> String {
    let (from, socket) = &ports[index];
    let mut buffer = vec![0; MAX_FRAME];
    let mut sequence = 0;
    let mut random = rand::rng();
    loop {
        let (length, sender) = match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer) {
            Ok(received) => received,
            // The device is briefly down while its peer moves into the machine's namespace.
            Err(nix::Error::ENETDOWN | nix::Error::EINTR) => continue,
            Err(error) => return error.to_string(),
        };
        if sender.is_some_and(|sender| sender.pkttype() == libc::PACKET_OUTGOING) {
            continue;
        }

        let frame = &buffer[..length];
        for to in ports.iter().map(|(port, _)| *port).filter(|port| port != from && is_addressed_to(frame, *port)) {
            let link = rules.between(*from, to);
            if link.loss > 0.0 && random.random_bool(link.loss.min(1.0)) {
                continue;
            }

            if link.delay.is_zero() {
                transmit(ports, to, frame);
                continue;
            }

            let least = link.delay.saturating_sub(link.jitter);
            let due = Instant::now() + random.random_range(least..=link.delay + link.jitter);
            sequence += 1;
            if delayed.send((due, sequence, to, frame.to_vec())).is_err() {
                return "the thread that delivers delayed frames exited".to_owned();
            }
        }
    }
}

/// Sends a frame out of a port. A frame that cannot be sent is dropped, as on a congested link.
fn transmit(ports: &[(Port, OwnedFd)], to: Port, frame: &[u8]) {
    if let Some((_, socket)) = ports.iter().find(|(port, _)| *port == to) {
        let _ = send(socket.as_raw_fd(), frame, MsgFlags::empty());
    }
}

fn deliver_delayed(ports: &[(Port, OwnedFd)], arriving: &mpsc::Receiver<DelayedFrame>) {
    let mut waiting: BinaryHeap<Reverse<DelayedFrame>> = BinaryHeap::new();
    loop {
        let now = Instant::now();
        while waiting.peek().is_some_and(|Reverse((due, ..))| *due <= now) {
            let Some(Reverse((_, _, to, frame))) = waiting.pop() else { break };
            transmit(ports, to, &frame);
        }

        let wait =
            waiting.peek().map_or(Duration::from_secs(3600), |Reverse((due, ..))| due.saturating_duration_since(now));
        match arriving.recv_timeout(wait) {
            Ok(frame) => waiting.push(Reverse(frame)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_arp_broadcasts_are_flooded() {
        let ipv4 = [0x08, 0x00];
        let reached = |destination: [u8; 6], ethertype: [u8; 2]| {
            let frame = [&destination[..], &[0; 6], &ethertype].concat();
            [1, 2].map(|port| is_addressed_to(&frame, port))
        };

        assert_eq!(reached(BROADCAST, ETHERTYPE_ARP), [true, true]);
        assert_eq!(reached(BROADCAST, ipv4), [false, false]);
        assert_eq!(reached([2, 0, 0, 0, 0, 2], ipv4), [false, true]);
    }
}
