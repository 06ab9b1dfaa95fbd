//! Forwards queries to the host's DNS servers.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use component_base::SharedEntropy;
use futures::{StreamExt, stream::FuturesUnordered};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use parking_lot::Mutex;
use tokio::{
    net::{TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use crate::{
    cache::{Cache, Question},
    wire::{self, MAX_UDP_BYTES},
};

/// How long one server has to respond. Clients usually give up after 5 s.
const TIMEOUT: Duration = Duration::from_secs(4);
/// After this time without a response, the next server is queried as well.
const FAILOVER_DELAY: Duration = Duration::from_millis(500);
/// Bounds the sockets that a slow upstream server or a forwarding loop can occupy. Further queries get REFUSED.
const MAX_CONCURRENT: usize = 512;
/// Some servers ignore the advertised UDP size.
const RECEIVE_BYTES: usize = 4096;

pub struct Forwarder {
    /// Returns the current upstream servers.
    upstreams: Box<dyn Fn() -> Vec<SocketAddr> + Send + Sync>,
    state: Mutex<State>,
    permits: Semaphore,
    entropy: SharedEntropy,
}

/// Reset when the upstream servers change, since another network may resolve the same names differently.
#[derive(Default)]
struct State {
    upstreams: Vec<SocketAddr>,
    cache: Cache,
}

impl Forwarder {
    pub fn new(upstreams: impl Fn() -> Vec<SocketAddr> + Send + Sync + 'static, entropy: SharedEntropy) -> Self {
        Self {
            upstreams: Box::new(upstreams),
            state: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT),
            entropy,
        }
    }

    /// Returns a cached or upstream response, or the code to fail with.
    pub async fn resolve(&self, question: Question) -> Result<Message, ResponseCode> {
        let upstreams = (self.upstreams)();
        {
            let mut state = self.state.lock();
            if state.upstreams != upstreams {
                *state = State { upstreams: upstreams.clone(), cache: Cache::default() };
            }
            if let Some(response) = state.cache.get(&question, Instant::now()) {
                return Ok(response);
            }
        }

        let _permit = self.permits.try_acquire().map_err(|_| ResponseCode::Refused)?;
        let response = query_in_order(&upstreams, &self.request(&question)).await?;

        let mut state = self.state.lock();
        if state.upstreams == upstreams {
            state.cache.insert(question, &response, Instant::now());
        }
        Ok(response)
    }

    /// The ID is random and not the client's, so that a Pod cannot predict it and poison the shared cache.
    fn request(&self, question: &Question) -> Message {
        let mut id = [0; 2];
        self.entropy.fill(&mut id);
        let mut request = Message::new(u16::from_ne_bytes(id), MessageType::Query, OpCode::Query);
        request.metadata.recursion_desired = true;
        request.metadata.checking_disabled = question.checking_disabled;
        request.add_query(Query::query(question.name.clone(), question.record_type));

        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_BYTES).set_dnssec_ok(question.dnssec_ok);
        request.set_edns(edns);
        request
    }
}

/// Returns the first usable response. The next server is tried when the previous one fails or is slow.
async fn query_in_order(upstreams: &[SocketAddr], request: &Message) -> Result<Message, ResponseCode> {
    let mut failure = ResponseCode::Refused;
    let mut remaining = upstreams.iter();
    let mut pending = FuturesUnordered::new();

    loop {
        pending.extend(
            remaining.next().map(|server| async move { (server, timeout(TIMEOUT, query(*server, request)).await) }),
        );
        let finished = tokio::select! {
            finished = pending.next() => finished,
            () = sleep(FAILOVER_DELAY), if remaining.len() > 0 => continue,
        };

        let Some((server, result)) = finished else { return Err(failure) };
        failure = match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(response) => match response.metadata.response_code {
                ResponseCode::NoError | ResponseCode::NXDomain => return Ok(response),
                ResponseCode::Refused => ResponseCode::Refused,
                _ => ResponseCode::ServFail,
            },
            Err(error) => {
                tracing::debug!(%server, %error, "failed to query upstream DNS server");
                ResponseCode::ServFail
            }
        };
    }
}

/// Retries without EDNS if the server rejects it, as some home routers do.
async fn query(server: SocketAddr, request: &Message) -> io::Result<Message> {
    let response = exchange(server, request).await?;
    if response.metadata.response_code != ResponseCode::FormErr {
        return Ok(response);
    }

    let mut plain = request.clone();
    plain.edns = None;
    exchange(server, &plain).await
}

/// Uses UDP, and then TCP if the response is truncated.
async fn exchange(server: SocketAddr, request: &Message) -> io::Result<Message> {
    let encoded = request.to_vec().map_err(io::Error::other)?;
    let unspecified: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((unspecified, 0)).await?;
    socket.connect(server).await?;
    socket.send(&encoded).await?;

    let mut buffer = vec![0; RECEIVE_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let datagram = &buffer[..length];
        if datagram.starts_with(&request.metadata.id.to_be_bytes()) && wire::is_truncated(datagram) {
            break;
        }
        if let Some(response) = decode_response(request, datagram) {
            return Ok(response);
        }
    }

    let mut stream = TcpStream::connect(server).await?;
    wire::write_frame(&mut stream, &encoded).await?;
    let response = decode_response(request, &wire::read_frame(&mut stream).await?);
    response.ok_or_else(|| io::Error::other("the response is malformed or does not match the query"))
}

fn decode_response(request: &Message, bytes: &[u8]) -> Option<Message> {
    let response = Message::from_vec(bytes).ok()?;
    // Responses with these codes may omit the question, and are never cached.
    let is_error = !matches!(response.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    let matches = response.metadata.id == request.metadata.id
        && response.metadata.message_type == MessageType::Response
        && (response.queries == request.queries || is_error);
    matches.then_some(response)
}
