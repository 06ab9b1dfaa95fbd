//! Tests of the kernel datapath. They run in a [`lab`] of network namespaces and require root.

mod blocks;
mod defaults;
mod dns;
mod dual_stack;
mod ingress;
#[allow(dead_code, unused_imports, reason = "the tests that use the rest are being added")]
pub mod lab;
mod node_address;
mod policy;
mod reachability;
mod services;
mod tls_backend;
mod upgrade;
