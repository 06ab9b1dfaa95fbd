//! A bounded set of connections, and its eviction policy.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

use super::{Trust, activity::Activity};

#[derive(Debug)]
pub(super) struct Pool {
    capacity: usize,
    len: usize,
    /// Connections by source IP and ID. IDs increase with time.
    sources: HashMap<IpAddr, BTreeMap<u64, Arc<Activity>>>,
}

impl Pool {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, len: 0, sources: HashMap::new() }
    }

    pub fn insert(&mut self, source: IpAddr, id: u64, activity: Arc<Activity>) {
        if self.len >= self.capacity
            && let Some((source, id)) = self.victim()
            && let Some(victim) = self.remove(source, id)
        {
            tracing::debug!(%source, limit = self.capacity, "connection limit reached; closing a connection");
            victim.evicted.cancel();
        }

        self.sources.entry(source).or_default().insert(id, activity);
        self.len += 1;
    }

    pub fn remove(&mut self, source: IpAddr, id: u64) -> Option<Arc<Activity>> {
        let connections = self.sources.get_mut(&source)?;
        let removed = connections.remove(&id)?;
        if connections.is_empty() {
            self.sources.remove(&source);
        }
        self.len -= 1;
        Some(removed)
    }

    /// Picks the oldest idle connection of the source with the most connections, or else its oldest.
    ///
    /// An anonymous request does not protect its connection, or slow requests could displace every handshake from the same IP.
    fn victim(&self) -> Option<(IpAddr, u64)> {
        let rank = |connections: &BTreeMap<u64, _>| (connections.len(), Reverse(connections.keys().next().copied()));
        let (source, connections) = self.sources.iter().max_by_key(|(_, connections)| rank(connections))?;

        let idle = connections.iter().find(|(_, activity)| activity.trust() == Trust::Anonymous || activity.is_idle());
        let (id, _) = idle.or_else(|| connections.first_key_value())?;
        Some((*source, *id))
    }
}
