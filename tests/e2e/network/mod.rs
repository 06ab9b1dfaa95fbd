//! Tests of the kernel datapath. They run in a [`lab`] of network namespaces and require root.

mod dns;
mod ingress;
#[allow(dead_code, unused_imports, reason = "the tests that use the rest are being added")]
mod lab;
mod policy;
mod reachability;
