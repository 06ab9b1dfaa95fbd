//! The switch between the machines: a thread a port, which reads frames and passes them on, or loses or delays them.
//!
//! Ordinary kernels carry no device that loses and delays in both directions separately (netem is not everywhere, and a
//! container's user may not load it); a switch in user space needs nothing but `veth` and packet sockets. Frames are lost
//! and delayed one by one, so that TCP above behaves as on a bad line, and delayed ones overtake one another.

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
use rand::Rng;

use super::rules::Rules;

/// The number of a machine at the switch.
pub type Port = u8;

/// What the largest frame has: the devices' MTU and the Ethernet header.
const FRAME: usize = super::MTU + 64;
/// Bytes that wait at a port.
const QUEUE: usize = 4 << 20;

/// A frame that is on its way for longer: due at, number in order of arrival, to, bytes.
type Delayed = (Instant, u64, Port, Vec<u8>);

/// A switch, whose ports are packet sockets on the far ends of the machines' devices.
#[derive(Debug)]
pub struct Switch {
    rules: Rules,
    failure: Arc<OnceLock<String>>,
}

impl Switch {
    /// Starts to switch between these sockets, by port; its threads end with the process.
    pub fn start(ports: Vec<(Port, OwnedFd)>) -> Self {
        let (rules, failure) = (Rules::default(), Arc::new(OnceLock::new()));
        let ports = Arc::new(ports);
        let (delayed, receiver) = mpsc::channel::<Delayed>();
        thread::spawn({
            let ports = ports.clone();
            move || deliver_late(&ports, &receiver)
        });
        for index in 0..ports.len() {
            let (ports, rules, delayed, failure) = (ports.clone(), rules.clone(), delayed.clone(), failure.clone());
            thread::spawn(move || {
                let why = forward(&ports, index, &rules, &delayed);
                // The first one tells enough.
                let _ = failure.set(format!("the switch no longer serves port {}: {why}", ports[index].0));
            });
        }
        Self { rules, failure }
    }

    /// Why a machine is cut off for good, if one is: what was seen since is not the cluster's fault.
    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    /// What happens to frames.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }
}

/// A packet socket on a device of the network that the thread is in.
///
/// # Errors
/// When there is no such device, or packet sockets are not allowed.
pub fn socket_on(device: &str) -> io::Result<OwnedFd> {
    let all = SockProtocol::EthAll;
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all)?;
    let address = nix::ifaddrs::getifaddrs()?
        .filter(|found| found.interface_name == device)
        .find_map(|found| found.address?.as_link_addr().copied())
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("there is no device {device}")))?;
    bind(socket.as_raw_fd(), &address)?;
    // The limit of the system may be lower; then frames are lost earlier under load, and TCP sends them again.
    setsockopt(&socket, sockopt::RcvBuf, &QUEUE)?;
    Ok(socket)
}

/// Where a frame goes: machines' hardware addresses end in their port. Broadcasts go nowhere, since neighbours are fixed.
fn destination(frame: &[u8]) -> Option<Port> {
    let address = frame.get(..6)?;
    (address[..5] == super::HARDWARE).then_some(address[5])
}

/// Passes on what comes in at a port, until that fails: why.
#[expect(clippy::disallowed_methods, reason = "packet loss is not reproducible anyway")]
fn forward(ports: &[(Port, OwnedFd)], index: usize, rules: &Rules, delayed: &Sender<Delayed>) -> String {
    let (from, socket) = &ports[index];
    let mut buffer = vec![0; FRAME];
    let mut number = 0;
    let mut random = rand::rng();
    loop {
        let (length, sender) = match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer) {
            Ok(received) => received,
            // The device is down for a moment while it is moved into its machine.
            Err(nix::Error::ENETDOWN | nix::Error::EINTR) => continue,
            Err(error) => return error.to_string(),
        };
        if sender.is_some_and(|sender| sender.pkttype() == libc::PACKET_OUTGOING) {
            continue;
        }
        let frame = &buffer[..length];
        let Some(to) = destination(frame) else { continue };
        let link = rules.between(*from, to);
        if link.loss > 0.0 && random.random_bool(link.loss.min(1.0)) {
            continue;
        }
        if link.delay.is_zero() {
            pass(ports, to, frame);
            continue;
        }
        let least = link.delay.saturating_sub(link.jitter);
        let due = Instant::now() + random.random_range(least..=link.delay + link.jitter);
        number += 1;
        if delayed.send((due, number, to, frame.to_vec())).is_err() {
            return "who delivers late frames is gone".to_owned();
        }
    }
}

/// Sends a frame out of a port. One that cannot be sent is lost, as on a full line.
fn pass(ports: &[(Port, OwnedFd)], to: Port, frame: &[u8]) {
    if let Some((_, socket)) = ports.iter().find(|(port, _)| *port == to) {
        let _ = send(socket.as_raw_fd(), frame, MsgFlags::empty());
    }
}

fn deliver_late(ports: &[(Port, OwnedFd)], arriving: &mpsc::Receiver<Delayed>) {
    let mut waiting: BinaryHeap<Reverse<Delayed>> = BinaryHeap::new();
    loop {
        let now = Instant::now();
        while waiting.peek().is_some_and(|Reverse((due, ..))| *due <= now) {
            let Some(Reverse((_, _, to, frame))) = waiting.pop() else { break };
            pass(ports, to, &frame);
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
