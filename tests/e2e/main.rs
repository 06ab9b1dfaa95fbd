//! The end-to-end tests: the real binary, real guests, real kubectl, in one test binary.
//!
//! [`cluster`] starts a cluster in a folder of its own, with addresses that no other test uses; every other file is a
//! group of tests by what they show. Tests wait for events (a line of output, `kubectl wait`, a connection) with a
//! deadline, never for a time.

mod bad_containers;
mod bad_input;
mod changes;
mod cluster;
mod configuration;
mod conformance;
mod containerd;
mod control_plane;
mod crashes;
mod cri_client;
mod deaths;
mod features;
mod first_light;
mod full_disk;
mod http;
mod joining;
mod kubectl;
mod layers;
mod linux;
mod load_balancer;
mod local_volumes;
mod machines;
mod memory;
mod mesh;
mod pod_files;
mod pod_network;
mod pods;
mod power_cuts;
mod pressure;
mod registry;
mod request_isolation;
mod servers;
mod sharing;
mod static_pods;
mod streams;
mod tolerant_decoding;
mod traces;
