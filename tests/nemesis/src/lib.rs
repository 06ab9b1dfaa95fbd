//! Jepsen-style tests: injects faults into a real cluster in network namespaces and checks the clients' history.
//!
//! A [`cluster`] of real `coracle` processes runs on unprivileged simulated [`machines`]. The [`traffic`] workload uses
//! it as Kubernetes clients do and records a [`history`] while the nemesis injects [`faults`]. After [`recovery`],
//! [`check`] verifies the history, including linearizability. The nodes run [`pods`] with Service traffic throughout,
//! and each [`outage`] checks [`liveness`] during a fault that lasts. A [`bank`] makes transfers on replicated
//! SQLite, or apps store MQTT [`messages`] in it. [`run`] drives these steps.

pub mod bank;
pub mod check;
pub mod cluster;
pub mod dial;
pub mod faults;
pub mod history;
pub mod liveness;
pub mod machines;
pub mod messages;
pub mod outage;
pub mod pods;
pub mod process;
pub mod recovery;
pub mod run;
pub mod summary;
pub mod traffic;
