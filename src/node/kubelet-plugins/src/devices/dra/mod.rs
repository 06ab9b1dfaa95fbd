//! The kubelet's half of dynamic resource allocation: it has [drivers](driver) [prepare](claims) the ResourceClaims
//! that the scheduler has allocated, and deletes the [ResourceSlices](slices) of a driver that is down.

mod claims;
mod driver;
mod references;
mod slices;

pub(super) use claims::{prepare, unprepare};
pub use driver::{Driver, UnsupportedVersions};
pub(super) use driver::{Instance, health};
pub use references::backs_extended_resource;
pub(super) use references::{named_claims, requests};
pub use slices::delete_slices_of_missing_drivers;
