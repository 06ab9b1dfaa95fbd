//! A simulated network of ordered streams with latency. Streams stall during a partition, and are reset when a host
//! reboots.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
    time::sleep,
};

use crate::{Connect, PeerStream, Server};

/// Maximum bytes in flight in one direction.
const WINDOW: usize = 128 << 10;

/// A shared handle to the network.
#[derive(Clone)]
pub(super) struct Net(Arc<Mutex<State>>);

struct State {
    random: StdRng,
    /// The simulated time in milliseconds.
    now: u64,
    /// The minimum and maximum latency in milliseconds.
    latency: (u64, u64),
    /// Extra latency in milliseconds, by source and destination.
    slow: BTreeMap<(usize, usize), u64>,
    /// The blocked pairs of source and destination.
    blocked: BTreeSet<(usize, usize)>,
    hosts: BTreeMap<usize, HostState>,
    pipes: Vec<Arc<Mutex<Pipe>>>,
}

#[derive(Default)]
struct HostState {
    /// Whether the host is powered on. One that is off does not even refuse connections.
    on: bool,
    /// Incremented on every start and power cut.
    incarnation: u64,
    listener: Option<Listener>,
}

#[derive(Clone)]
struct Listener {
    id: u64,
    incoming: mpsc::UnboundedSender<(NetStream, u64)>,
}

/// One direction of a connection.
struct Pipe {
    from: usize,
    to: usize,
    /// The incarnations of both hosts when the connection was opened.
    incarnations: (u64, u64),
    in_flight: VecDeque<(u64, Item)>,
    arrived: VecDeque<u8>,
    /// The bytes in `in_flight` and `arrived` together.
    buffered: usize,
    last_at: u64,
    reader: Option<Waker>,
    writer: Option<Waker>,
    ended: bool,
    broken: bool,
    /// Whether the reading side is still open.
    reader_open: bool,
    writer_open: bool,
}

enum Item {
    Bytes(Vec<u8>),
    End,
}

impl Pipe {
    fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }

    fn reset(&mut self) {
        self.broken = true;
        self.in_flight.clear();
        self.wake();
    }
}

impl Net {
    pub(super) fn new(seed: u64, latency: (u64, u64)) -> Self {
        Self(Arc::new(Mutex::new(State {
            random: StdRng::seed_from_u64(seed),
            now: 0,
            latency,
            slow: BTreeMap::new(),
            blocked: BTreeSet::new(),
            hosts: BTreeMap::new(),
            pipes: Vec::new(),
        })))
    }

    /// Starts accepting connections on a host as server `id`.
    pub(super) fn listen(&self, host: usize, id: u64) -> mpsc::UnboundedReceiver<(NetStream, u64)> {
        let (incoming, accepted) = mpsc::unbounded_channel();
        let mut state = self.0.lock();
        let host = state.hosts.entry(host).or_default();
        host.on = true;
        host.incarnation += 1;
        host.listener = Some(Listener { id, incoming });
        accepted
    }

    /// Ends the process on a host. With `power_cut`, peers are not notified; otherwise the kernel closes its
    /// connections.
    pub(super) fn end(&self, host: usize, power_cut: bool) {
        let mut state = self.0.lock();
        let entry = state.hosts.entry(host).or_default();
        entry.listener = None;
        entry.on = !power_cut;
        if power_cut {
            entry.incarnation += 1;
        }
    }

    pub(super) fn block(&self, from: usize, to: usize) {
        self.0.lock().blocked.insert((from, to));
    }

    pub(super) fn unblock(&self, from: usize, to: usize) {
        self.0.lock().blocked.remove(&(from, to));
    }

    pub(super) fn slow_down(&self, from: usize, to: usize, milliseconds: u64) {
        self.0.lock().slow.insert((from, to), milliseconds);
    }

    pub(super) fn speed_up(&self, from: usize, to: usize) {
        self.0.lock().slow.remove(&(from, to));
    }

    /// Removes all partitions and extra latency.
    pub(super) fn heal(&self) {
        let mut state = self.0.lock();
        state.blocked.clear();
        state.slow.clear();
    }

    /// Resets all connections of a host.
    pub(super) fn reset(&self, host: usize) {
        for pipe in &self.0.lock().pipes {
            let mut pipe = pipe.lock();
            if pipe.from == host || pipe.to == host {
                pipe.reset();
            }
        }
    }

    /// Delivers all data that is due by `now`.
    pub(super) fn deliver(&self, now: u64) {
        let mut state = self.0.lock();
        state.now = now;

        let State { pipes, blocked, hosts, .. } = &mut *state;
        pipes.retain(|pipe| {
            let mut pipe = pipe.lock();
            if blocked.contains(&(pipe.from, pipe.to)) {
                return true;
            }

            let is_current =
                |host: usize, incarnation: u64| hosts.get(&host).is_some_and(|now| now.incarnation == incarnation);
            let receiver = hosts.get(&pipe.to);

            // A rebooted host does not know the connection, and resets it when data arrives.
            if !is_current(pipe.to, pipe.incarnations.1)
                && receiver.is_some_and(|host| host.on)
                && !pipe.in_flight.is_empty()
            {
                pipe.reset();
            }

            let mut delivered = false;
            while pipe.in_flight.front().is_some_and(|(at, _)| *at <= now) && is_current(pipe.to, pipe.incarnations.1) {
                delivered = true;
                match pipe.in_flight.pop_front() {
                    Some((_, Item::Bytes(bytes))) => pipe.arrived.extend(bytes),
                    _ => pipe.ended = true,
                }
            }

            if delivered && let Some(reader) = pipe.reader.take() {
                reader.wake();
            }
            pipe.reader_open || pipe.writer_open
        });
    }
}

impl State {
    fn delay(&mut self, from: usize, to: usize) -> u64 {
        let (min, max) = self.latency;
        self.random.random_range(min..=max) + self.slow.get(&(from, to)).copied().unwrap_or(0)
    }

    fn pipe(&mut self, from: usize, to: usize) -> Arc<Mutex<Pipe>> {
        let incarnation = |host: usize| self.hosts.get(&host).map_or(0, |host| host.incarnation);
        let pipe = Arc::new(Mutex::new(Pipe {
            from,
            to,
            incarnations: (incarnation(from), incarnation(to)),
            in_flight: VecDeque::new(),
            arrived: VecDeque::new(),
            buffered: 0,
            last_at: 0,
            reader: None,
            writer: None,
            ended: false,
            broken: false,
            reader_open: true,
            writer_open: true,
        }));
        self.pipes.push(pipe.clone());
        pipe
    }
}

/// The transport of server `id` on a host.
pub(super) struct Dialer {
    pub(super) net: Net,
    pub(super) host: usize,
    pub(super) id: u64,
}

/// The result of a connection attempt.
enum DialResult {
    Stream(NetStream),
    /// The attempt hangs.
    NoResponse,
    Refused,
}

impl Dialer {
    fn dial(&self, to: usize, id: u64) -> DialResult {
        let mut state = self.net.0.lock();
        if state.blocked.contains(&(self.host, to)) || state.blocked.contains(&(to, self.host)) {
            return DialResult::NoResponse;
        }

        let listener = match state.hosts.get(&to) {
            Some(host) if host.on => host.listener.clone(),
            _ => return DialResult::NoResponse,
        };
        let Some(listener) = listener.filter(|listener| listener.id == id) else { return DialResult::Refused };
        let outbound = state.pipe(self.host, to);
        let inbound = state.pipe(to, self.host);
        let far = NetStream { net: self.net.clone(), reads: outbound.clone(), writes: inbound.clone() };
        let near = NetStream { net: self.net.clone(), reads: inbound, writes: outbound };
        drop(state);
        match listener.incoming.send((far, self.id)) {
            Ok(()) => DialResult::Stream(near),
            Err(_) => DialResult::Refused,
        }
    }
}

#[async_trait]
impl Connect for Dialer {
    async fn connect(&self, id: u64, server: &Server) -> io::Result<Box<dyn PeerStream>> {
        let host = server.peer_address.split(':').next().and_then(|host| host.strip_prefix("host-")?.parse().ok());
        let host = host.ok_or_else(|| io::Error::other(format!("no host: {:?}", server.peer_address)))?;
        let (outbound, inbound) = {
            let mut state = self.net.0.lock();
            (state.delay(self.host, host), state.delay(host, self.host))
        };
        sleep(Duration::from_millis(outbound)).await;

        match self.dial(host, id) {
            DialResult::Stream(stream) => {
                sleep(Duration::from_millis(inbound)).await;
                Ok(Box::new(stream))
            }
            DialResult::NoResponse => pending().await,
            DialResult::Refused => {
                sleep(Duration::from_millis(inbound)).await;
                Err(io::ErrorKind::ConnectionRefused.into())
            }
        }
    }
}

/// One end of a connection.
pub(super) struct NetStream {
    net: Net,
    reads: Arc<Mutex<Pipe>>,
    writes: Arc<Mutex<Pipe>>,
}

impl NetStream {
    /// Queues an item, preserving the order of the stream.
    fn send(&self, item: Item) {
        let mut state = self.net.0.lock();
        let mut pipe = self.writes.lock();
        let delay = state.delay(pipe.from, pipe.to);
        let at = pipe.last_at.max(state.now + delay);
        pipe.last_at = at;
        pipe.in_flight.push_back((at, item));
    }
}

impl AsyncRead for NetStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut pipe = self.reads.lock();
        if pipe.arrived.is_empty() {
            if pipe.broken {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            if !pipe.ended {
                pipe.reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            return Poll::Ready(Ok(()));
        }

        let count = buffer.remaining().min(pipe.arrived.len());
        let bytes: Vec<u8> = pipe.arrived.drain(..count).collect();
        buffer.put_slice(&bytes);
        pipe.buffered -= count;
        if let Some(writer) = pipe.writer.take() {
            writer.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for NetStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let count = {
            let mut pipe = self.writes.lock();
            if pipe.broken || !pipe.reader_open {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let count = bytes.len().min(WINDOW.saturating_sub(pipe.buffered));
            if count == 0 {
                pipe.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            pipe.buffered += count;
            count
        };
        self.send(Item::Bytes(bytes[..count].to_vec()));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(Item::End);
        Poll::Ready(Ok(()))
    }
}

impl Drop for NetStream {
    fn drop(&mut self) {
        let powered_off = {
            let state = self.net.0.lock();
            let pipe = self.writes.lock();
            state.hosts.get(&pipe.from).is_none_or(|host| host.incarnation != pipe.incarnations.0)
        };

        // A host that lost power sends no FIN.
        if !powered_off {
            self.send(Item::End);
        }

        self.writes.lock().writer_open = false;
        let mut reads = self.reads.lock();
        reads.reader_open = powered_off;
        if !powered_off {
            reads.wake();
        }
    }
}
