//! Tests of the kernel datapath. They run in a [`lab`] of network namespaces and require root.

mod acme;
mod autoscaling;
mod blocks;
mod cloud_provider;
mod dead_streams;
mod defaults;
mod dns;
mod dual_stack;
mod failover;
mod gateway;
mod host_network;
pub mod ingress;
mod ingress_nodes;
mod kernel_features;
pub mod lab;
mod local_calls;
mod matrix;
mod multi_node;
mod node_address;
mod policy;
mod reload;
mod services;
mod tls_backend;
mod uninstall;
mod upgrade;
mod virtual_ip;
mod virtual_ip_without_quorum;
