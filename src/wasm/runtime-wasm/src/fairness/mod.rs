//! Divides the runtime's CPUs, instance slots and file descriptors among Pods, as cgroups do for processes.
//!
//! CPU time can be taken back, so the [`Scheduler`] divides it by weight. Slots and descriptors cannot, so a [`FairPool`] keeps
//! some of them free for the Pods that hold few.

mod account;
mod descriptors;
mod pool;
mod run_queue;
mod scheduler;

pub(crate) use self::{
    account::{PodAccount, PodAccounts},
    descriptors::{DescriptorPool, OutOfDescriptors, PodDescriptors},
    pool::{Demand, FairPool, Parked, Permit, Resource},
    scheduler::{Admission, Scheduler, Ticket},
};
