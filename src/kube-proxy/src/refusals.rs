//! At which of its ports this node cannot answer for Services of type LoadBalancer, because another program has them.
//!
//! It is found out by trying. Told of it, the controller takes the node's address out of the Service's status, and with that the
//! port is no longer tried for the Service. So it is tried here, until it is free or no Service wants it any more.

use std::{collections::BTreeMap, net::IpAddr, net::SocketAddr};

use apimachinery::load_balancer::{Offer, port_name};
use tokio::sync::watch;

use crate::{
    listener::{Listeners, may_listen},
    rules::Protocol,
    table::Table,
};

/// What is refused, and who is told.
pub struct Refusals {
    node_ip: IpAddr,
    /// The node's offer with nothing found.
    begun_with: Offer,
    offer: watch::Sender<Offer>,
    found: BTreeMap<(Protocol, u16), String>,
}

impl Refusals {
    /// None yet, besides those that `offer` has.
    pub fn new(node_ip: IpAddr, offer: watch::Sender<Offer>) -> Self {
        let begun_with = offer.borrow().clone();
        Self { node_ip, begun_with, offer, found: BTreeMap::new() }
    }

    /// Whether there is something to try again.
    pub fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// Takes in what `listeners` could not bind, tries everything again that they no longer do, and tells what has changed.
    pub fn review(&mut self, listeners: &Listeners, table: &Table) {
        for ((protocol, address), error) in listeners.refused() {
            if address.ip() == self.node_ip {
                self.found.insert((*protocol, address.port()), error.kind().to_string());
            }
        }

        self.found.retain(|(protocol, port), _| {
            let at = (*protocol, SocketAddr::new(self.node_ip, *port));
            table.is_balanced(*protocol, *port) && !listeners.serves(&at) && !may_listen(at)
        });

        let mut offer = self.begun_with.clone();
        let found = self.found.iter().map(|((protocol, port), why)| (port_name(protocol.as_str(), *port), why.clone()));
        offer.refused.extend(found);
        self.offer.send_if_modified(|told| {
            let changed = *told != offer;
            *told = offer;
            changed
        });
    }
}
