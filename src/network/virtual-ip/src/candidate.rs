//! A role's handle to its host's part in the election.
//!
//! The server and the node of `coracle up` start and fail separately, but have one address and one MAC. So the
//! candidates of a process for the same IP share one driver, which runs until the last of them has left.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Instant,
};

use component_base::tasks::supervised;
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    Rank,
    driver::{self, Inputs, Status},
};

static DRIVERS: Mutex<BTreeMap<IpAddr, Weak<Driver>>> = Mutex::new(BTreeMap::new());

/// A handle to this host's candidacy for a virtual IP.
pub struct Candidate(Arc<Driver>);

struct Driver {
    inputs: watch::Sender<Inputs>,
    status: watch::Receiver<Status>,
    task: JoinHandle<()>,
}

impl Candidate {
    /// Starts listening on the segment of `ip`, once the host is on it. A host without a rank takes nothing, but it
    /// keeps an address that the previous process has left for some seconds.
    pub fn join(ip: IpAddr) -> Self {
        let mut drivers = DRIVERS.lock();
        if let Some(driver) = drivers.get(&ip).and_then(Weak::upgrade) {
            return Self(driver);
        }

        let (inputs, received_inputs) = watch::channel(Inputs::default());
        let (sent_status, status) = watch::channel(Status::default());
        let task = tokio::spawn(supervised("virtual-ip", driver::run(ip, received_inputs, sent_status)));
        let driver = Arc::new(Driver { inputs, status, task });
        drivers.insert(ip, Arc::downgrade(&driver));
        Self(driver)
    }

    /// Sets the rank of the host's node, if it runs, and whether the node is ready to take clients from another.
    pub fn set_node(&self, rank: Option<Rank>, is_ready: bool) {
        self.0.inputs.send_modify(|inputs| {
            inputs.node = rank;
            inputs.is_node_ready = is_ready;
        });
    }

    /// Returns the readiness from [`Self::set_node`].
    pub fn is_node_ready(&self) -> bool {
        self.0.inputs.borrow().is_node_ready
    }

    /// Whether the node is ready and serves Ingresses.
    pub fn is_node_serving(&self) -> bool {
        let inputs = self.0.inputs.borrow();
        inputs.is_node_ready && inputs.node > Some(Rank::Reserve)
    }

    /// Gives the host `rank` for a second. Call this only while its server is in contact with a quorum.
    pub fn confirm(&self, rank: Rank) {
        self.0.inputs.send_modify(|inputs| inputs.confirmation = Some((rank, Instant::now())));
    }

    /// The reason that this host cannot hold the IP at present.
    pub fn fault(&self) -> Option<String> {
        self.0.status.borrow().fault.clone()
    }

    /// Waits for a packet from another candidate, which proves that this host is on their segment.
    pub async fn wait_for_peer(&self) {
        let mut status = self.0.status.clone();
        // The driver runs for as long as this handle exists.
        let _ = status.wait_for(|status| status.has_peer).await;
    }

    /// Waits until this host or another has the IP, or until a [fault](Self::fault) keeps this host from knowing.
    pub async fn wait_for_holder(&self) {
        let mut status = self.0.status.clone();
        let _ = status.wait_for(|status| status.is_held || status.has_seen_holder || status.fault.is_some()).await;
    }

    /// Whether this host has the IP at present.
    pub fn is_held(&self) -> bool {
        self.0.status.borrow().is_held
    }

    /// Waits until [`Self::is_held`] returns `is_held`.
    pub async fn wait_until_held(&self, is_held: bool) {
        let mut status = self.0.status.clone();
        let _ = status.wait_for(|status| status.is_held == is_held).await;
    }

    /// Like dropping the handle, but the last one waits until the IP is released.
    pub async fn leave(self) {
        let Some(Driver { inputs, task, .. }) = Arc::into_inner(self.0) else { return };
        drop(inputs);
        // A panic has already failed the process.
        let _ = task.await;
    }
}

/// Keeps the IPs that this host holds while its roles stop for a reload. The next process finds them assigned.
pub fn keep_until_exec() {
    for driver in DRIVERS.lock().values().filter_map(Weak::upgrade) {
        driver.inputs.send_modify(|inputs| inputs.is_reloading = true);
        std::mem::forget(driver);
    }
}
