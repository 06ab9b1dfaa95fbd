//! Relays the datagrams of a UDP route. Each client address has a flow with its own socket to one endpoint.
//!
//! A flow is established once the client sends again after a reply. At the limit, a new flow replaces the oldest one that is not
//! established, as in conntrack. One-off exchanges such as DNS queries, and floods from forged addresses, therefore displace no
//! session. One task runs all flows of a listener, so the port is free as soon as that task ends.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap},
    io::{self, ErrorKind},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures::{
    StreamExt,
    future::{AbortHandle, Abortable},
    stream::FuturesUnordered,
};
use tokio::{
    io::Interest,
    net::UdpSocket,
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc},
    time::{Instant, sleep},
};

use super::datagram_socket::{DatagramSocket, FlowKey};
use crate::{
    Shared,
    routing::{ListenerKey, Route},
};

const MAX_DATAGRAM_BYTES: usize = 65_535;
/// The limits on the datagrams that wait for an endpoint, for a flow and for a listener. Further ones are dropped.
const MAX_QUEUED_DATAGRAMS: usize = 256;
const MAX_QUEUED_BYTES: usize = 4 * 1024 * 1024;
/// Added to the length of a queued datagram, so that empty ones count too.
const DATAGRAM_OVERHEAD_BYTES: usize = 64;

thread_local! {
    /// A reply is sent on before the task yields, so flows need no buffers of their own.
    static REPLY_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM_BYTES]);
}

type Datagram<'a> = (Vec<u8>, SemaphorePermit<'a>);

struct Flow<'a> {
    id: u64,
    route: Arc<Route>,
    queue: mpsc::Sender<Datagram<'a>>,
    has_reply: Arc<AtomicBool>,
    abort: AbortHandle,
    permit: OwnedSemaphorePermit,
}

struct Flows<'a> {
    by_key: HashMap<FlowKey, Flow<'a>>,
    /// By ID, and so by age.
    unestablished: BTreeMap<u64, FlowKey>,
    limit: usize,
    /// Shared by all listeners.
    node_capacity: Arc<Semaphore>,
}

pub async fn relay_udp(shared: Arc<Shared>, listener: ListenerKey, socket: DatagramSocket, capacity: Arc<Semaphore>) {
    let queued_bytes = Semaphore::new(MAX_QUEUED_BYTES);
    let mut flows = Flows::new(shared.limits.max_connections.div_ceil(2), capacity);
    let mut running = FuturesUnordered::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    let mut next_id = 0;

    loop {
        let received = tokio::select! {
            Some((key, id)) = running.next() => {
                if flows.by_key.get(&key).is_some_and(|flow| flow.id == id) {
                    flows.remove(&key);
                }
                continue;
            }
            received = socket.receive(&mut buffer) => received,
        };
        let Ok((length, key)) = received else { continue };

        // A changed route may reject the client, or have other backends.
        let route = route(&shared, &listener, &key);
        if flows.by_key.get(&key).is_some_and(|flow| !route.as_ref().is_some_and(|new| Arc::ptr_eq(new, &flow.route))) {
            flows.remove(&key);
        }
        let Some(route) = route else { continue };

        if !flows.by_key.contains_key(&key) {
            let Some(permit) = flows.reserve(&shared) else { continue };
            let (queue, datagrams) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
            let (abort, registration) = AbortHandle::new_pair();
            let has_reply = Arc::new(AtomicBool::new(false));
            let id = next_id;
            next_id += 1;

            let relay = relay_flow(&shared, &socket, key, route.clone(), datagrams, has_reply.clone());
            running.push(async move {
                if let Ok(Err(error)) = Abortable::new(relay, registration).await {
                    tracing::debug!(client = %key.client, %error, "UDP flow failed");
                }
                (key, id)
            });
            flows.insert(key, Flow { id, route, queue, has_reply, abort, permit });
        }
        if let Ok(permit) = queued_bytes.try_acquire_many((length + DATAGRAM_OVERHEAD_BYTES) as u32) {
            flows.enqueue(&key, (buffer[..length].to_vec(), permit));
        }
    }
}

fn route(shared: &Shared, listener: &ListenerKey, key: &FlowKey) -> Option<Arc<Route>> {
    shared.routes.load().hosts(listener)?.for_server_name(None)?.relay_route(key.client.ip(), None).cloned()
}

impl<'a> Flows<'a> {
    fn new(limit: usize, node_capacity: Arc<Semaphore>) -> Self {
        Self { by_key: HashMap::new(), unestablished: BTreeMap::new(), limit, node_capacity }
    }

    /// Returns the capacity for a new flow, which may be that of an evicted one.
    fn reserve(&mut self, shared: &Shared) -> Option<OwnedSemaphorePermit> {
        if self.by_key.len() < self.limit
            && let Ok(permit) = self.node_capacity.clone().try_acquire_owned()
        {
            return Some(permit);
        }
        shared.metrics.shed_connections.inc();
        let (_, oldest) = self.unestablished.pop_first()?;
        self.remove(&oldest)
    }

    fn insert(&mut self, key: FlowKey, flow: Flow<'a>) {
        self.unestablished.insert(flow.id, key);
        self.by_key.insert(key, flow);
    }

    fn enqueue(&mut self, key: &FlowKey, datagram: Datagram<'a>) {
        let Some(flow) = self.by_key.get(key) else { return };
        if flow.has_reply.load(Relaxed) {
            self.unestablished.remove(&flow.id);
        }
        // A full queue drops the datagram, as a full socket buffer would.
        let _ = flow.queue.try_send(datagram);
    }

    fn remove(&mut self, key: &FlowKey) -> Option<OwnedSemaphorePermit> {
        let flow = self.by_key.remove(key)?;
        self.unestablished.remove(&flow.id);
        flow.abort.abort();
        Some(flow.permit)
    }
}

/// Runs until the flow is idle or the endpoint fails. The client's next datagram then starts a new flow.
async fn relay_flow(
    shared: &Shared,
    socket: &DatagramSocket,
    key: FlowKey,
    route: Arc<Route>,
    mut datagrams: mpsc::Receiver<Datagram<'_>>,
    has_reply: Arc<AtomicBool>,
) -> io::Result<()> {
    let (mut backend, mut is_current) = route.forwarding.connect_udp(shared).await?;
    let idle_timeout = shared.limits.udp_idle_timeout;
    let mut expiry = pin!(sleep(idle_timeout));

    loop {
        tokio::select! {
            Some((datagram, _permit)) = datagrams.recv() => {
                // A deleted Pod causes no ICMP error.
                if !is_current() {
                    (backend, is_current) = route.forwarding.connect_udp(shared).await?;
                }
                backend.send(&datagram).await?;
            }
            result = relay_reply(&backend, socket, &key) => {
                result?;
                has_reply.store(true, Relaxed);
            }
            () = &mut expiry => return Ok(()),
        }
        expiry.as_mut().reset(Instant::now() + idle_timeout);
    }
}

/// Fails on an ICMP error from the endpoint.
async fn relay_reply(backend: &UdpSocket, socket: &DatagramSocket, key: &FlowKey) -> io::Result<()> {
    let relay = |buffer: &mut Vec<u8>| {
        let length = rustix::io::read(backend, buffer.as_mut_slice())?;
        if let Err(error) = socket.try_reply(key, &buffer[..length])
            && error.kind() != ErrorKind::WouldBlock
        {
            tracing::debug!(client = %key.client, %error, "failed to send UDP reply");
        }
        Ok(())
    };
    backend.async_io(Interest::READABLE | Interest::ERROR, || REPLY_BUFFER.with_borrow_mut(relay)).await
}
