//! The condition in `Status` with which Coracle's runtime reports that it cannot take another Pod. Other clients ignore it.

/// The condition's type. While it is false, its reason and message name the exhausted resource and the fix.
pub const CONDITION: &str = "CapacityAvailable";
/// The reason if the node has no free Pod IP. Pods with `hostNetwork` can still start.
pub const OUT_OF_POD_IPS: &str = "OutOfPodIPs";
/// Request metadata that delays the response until the condition's reason differs from the value, which may be empty.
pub const WAIT_WHILE_REASON: &str = "coracle-wait-while-reason";
