//! The spare capacity of running WASI 0.3 instances, each of which can serve several requests at once.

use std::pin::pin;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{call::Job, lease::Leases};

/// The capacity for one more request.
pub(super) struct Offer {
    pub leases: Leases,
    pub jobs: oneshot::Sender<Job>,
}

/// The offers of one component's instances.
#[derive(Default)]
pub(super) struct Offers {
    /// A stack, so that surplus instances become idle and expire.
    open: Mutex<Vec<Offer>>,
    added: Notify,
}

impl Offers {
    /// Waits for an offer, and discards those whose instances have become unusable. This is cancel safe.
    pub async fn take(&self) -> Offer {
        loop {
            let mut added = pin!(self.added.notified());
            added.as_mut().enable();

            let offer = self.open.lock().pop();
            match offer {
                Some(offer) if offer.leases.is_reusable() => return offer,
                Some(_) => {}
                None => added.await,
            }
        }
    }

    /// Offers a running instance for one more request, unless it has become unusable.
    pub fn add(&self, leases: &Leases) -> Option<oneshot::Receiver<Job>> {
        leases.is_reusable().then(|| {
            let (jobs, receiver) = oneshot::channel();
            self.open.lock().push(Offer { leases: leases.clone(), jobs });
            self.added.notify_one();
            receiver
        })
    }

    /// Ends an offer, and returns its job if it has just been taken.
    pub fn withdraw(&self, mut offer: oneshot::Receiver<Job>) -> Option<Job> {
        offer.close();
        self.prune();
        offer.try_recv().ok()
    }

    /// Removes the offers of instances that are no longer running.
    pub fn prune(&self) {
        self.open.lock().retain(|offer| !offer.jobs.is_closed());
    }
}
