//! The generic registry: the steps that an object passes between a REST handler and the store.
//!
//! All kinds share one code path. The `apis` crate supplies defaulting and validation, [`strategy`] the per-resource
//! REST behaviour, and [`services`] cluster IP and node port allocation.

pub mod admin_access;
pub mod claim_status;
pub mod commit;
pub mod deletion;
pub mod escalation;
pub mod meta;
pub mod requester;
pub mod services;
pub mod size;
pub mod strategy;
pub mod times;
