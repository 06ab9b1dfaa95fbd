//! Equivalents of the upstream node and storage conformance tests listed in `cases.md`.
//!
//! Each test here covers many upstream cases, which share a cluster and, where possible, a Pod (see [`check_pod`]). A
//! test fails unless it covers exactly the cases listed for it (see [`checklist`]), which keeps the list accurate.

mod check_pod;
mod checklist;
mod config_volumes;
mod downward_volumes;
mod empty_dirs;
mod environment;
mod ephemeral_containers;
mod hooks;
mod init_containers;
mod pods;
mod probes;
mod resize;
mod security;
mod sub_paths;
mod termination;
mod websockets;
