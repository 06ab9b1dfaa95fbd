//! Endpoint selection for relayed connections: round robin with session affinity.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::sync::watch;

use super::affinity::Affinity;
use crate::model::{Action, Endpoint, Frontend};

/// The current version of one frontend, shared with the tasks that relay its connections.
pub struct Balancer {
    frontend: watch::Sender<Arc<Frontend>>,
    next: AtomicUsize,
    affinity: Affinity,
}

impl Balancer {
    pub fn new(frontend: Arc<Frontend>) -> Arc<Self> {
        let frontend = watch::Sender::new(frontend);
        Arc::new(Self { frontend, next: AtomicUsize::new(0), affinity: Affinity::default() })
    }

    pub fn frontend(&self) -> Arc<Frontend> {
        self.frontend.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Frontend>> {
        self.frontend.subscribe()
    }

    /// Established TCP connections are unaffected.
    pub fn update(&self, frontend: Arc<Frontend>) {
        self.frontend.send_replace(frontend);
    }

    /// Resets the held connections, because the frontend was removed.
    pub fn close(&self) {
        self.update(Arc::new(Frontend { internal: Action::Reject, external: None, ..(*self.frontend()).clone() }));
    }

    /// Yields each of `endpoints` once, in the order in which `client` should try them. The last one taken becomes the client's
    /// affinity.
    pub fn candidates<'a>(&'a self, endpoints: &'a [Endpoint], client: IpAddr) -> impl Iterator<Item = Endpoint> + 'a {
        let timeout = self.frontend.borrow().affinity;
        let sticky = timeout.and_then(|timeout| self.affinity.get(client, timeout));
        let first = sticky.and_then(|sticky| endpoints.binary_search_by_key(&sticky, |endpoint| endpoint.address).ok());
        let first = first.or_else(|| self.next.fetch_add(1, Ordering::Relaxed).checked_rem(endpoints.len()));

        let (before, after) = endpoints.split_at(first.unwrap_or_default());
        after.iter().chain(before).copied().inspect(move |endpoint| {
            if let Some(timeout) = timeout {
                self.affinity.insert(client, endpoint.address, timeout);
            }
        })
    }
}
