//! Moves HTTP connections between the guests of this process from TCP to memory.
//!
//! Every connection starts as TCP, so the datapath selects the endpoint and enforces NetworkPolicy. Then:
//!
//! 1. The client registers its source address as a [`Caller`].
//! 2. A server whose peer has a registered address adds an [`Offer`], a random token, to its response.
//! 3. The client removes the token from the response and redeems it, which splices the two [`Socket`]s.
//!
//! Addresses alone cannot identify the two ends: NAT rewrites the destination, and connections to different destinations share
//! source ports. The token can. It is disclosed only on the server's connection and accepted only from the client's, so the
//! bytes of one reach the other. A proxy in between has a source address of its own, and gets no offer.
//!
//! Only the transport changes. Both ends keep their HTTP state, limits and timeouts, and run in tasks of their own.

mod socket;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
};

use component_base::SharedEntropy;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;

pub(crate) use self::socket::{Socket, SocketIo};

const OFFER_HEADER: HeaderName = HeaderName::from_static("coracle-local-call");

/// A client's source address, in the same form for IPv4 and dual-stack sockets.
type Source = (IpAddr, u16);

fn source(address: SocketAddr) -> Source {
    (address.ip().to_canonical(), address.port())
}

/// The open callers and offers of one runtime.
pub(crate) struct LocalCalls {
    entropy: SharedEntropy,
    /// The number of connections from each address.
    callers: Mutex<BTreeMap<Source, usize>>,
    offers: Mutex<BTreeMap<HeaderValue, (Source, Weak<Socket>)>>,
}

impl LocalCalls {
    pub fn new(entropy: SharedEntropy) -> Arc<Self> {
        Arc::new(Self { entropy, callers: Mutex::default(), offers: Mutex::default() })
    }

    /// Registers an outgoing connection from `local`. This must precede its first request.
    pub fn register(self: &Arc<Self>, socket: &Arc<Socket>, local: SocketAddr) -> Caller {
        let source = source(local);
        *self.callers.lock().entry(source).or_default() += 1;
        Caller { calls: self.clone(), source, socket: Arc::downgrade(socket) }
    }

    /// Returns an offer if an accepted connection from `peer` may have been opened by this process.
    pub fn offer(self: &Arc<Self>, socket: &Arc<Socket>, peer: SocketAddr) -> Option<Offer> {
        let source = source(peer);
        if !self.callers.lock().contains_key(&source) {
            return None;
        }

        let token = HeaderValue::try_from(self.entropy.uuid()).ok()?;
        self.offers.lock().insert(token.clone(), (source, Arc::downgrade(socket)));
        Some(Offer { calls: self.clone(), token })
    }
}

/// The client's end of a connection that may move to memory.
pub(crate) struct Caller {
    calls: Arc<LocalCalls>,
    source: Source,
    socket: Weak<Socket>,
}

impl Caller {
    /// Splices the connection if `token` was offered to its source address. A token works once.
    fn redeem(&self, token: HeaderValue) {
        let server = match self.calls.offers.lock().entry(token) {
            Entry::Occupied(offer) if offer.get().0 == self.source => offer.remove().1,
            _ => return,
        };

        if let Some((client, server)) = self.socket.upgrade().zip(server.upgrade()) {
            Socket::splice(&client, &server);
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.calls.callers.lock().entry(self.source) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Removes any offer from the headers of a response, and accepts it if the connection has a `caller`.
pub(crate) fn take_offer(headers: &mut HeaderMap, caller: Option<&Caller>) {
    if let Some((token, caller)) = headers.remove(OFFER_HEADER).zip(caller) {
        caller.redeem(token);
    }
}

/// A server's offer to move a connection to memory. Dropping it withdraws it.
pub(crate) struct Offer {
    calls: Arc<LocalCalls>,
    token: HeaderValue,
}

impl Offer {
    pub fn add_to(&self, headers: &mut HeaderMap) {
        // If the map is full, the connection stays on TCP.
        let _ = headers.try_insert(OFFER_HEADER, self.token.clone());
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.calls.offers.lock().remove(&self.token);
    }
}
