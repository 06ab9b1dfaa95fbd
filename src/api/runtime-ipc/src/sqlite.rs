//! Access to the page store of replicated SQLite databases for Wasm guests.
//!
//! ```text
//!  worker: call ──► restricted connection ──► agent: serve ──► POST /coracle/v1/sqlite ──► server
//! ```
//!
//! The agent relays each request unchanged, with the node's credentials, and holds no state.

#[cfg(target_os = "linux")]
mod agent;

#[cfg(target_os = "linux")]
pub use self::agent::{call, serve};

/// The Pod annotation that selects where a guest's databases are.
pub const ANNOTATION: &str = "coracle.dev/sqlite";
/// The value of [`ANNOTATION`] for replicated databases. The runtime requires the form `cluster:APP`, and the kubelet adds the name of
/// the Pod's workload if it is missing.
pub const CLUSTER: &str = "cluster";
/// The Pod annotation that names the directory of the schema file.
pub const SCHEMA_ANNOTATION: &str = "coracle.dev/sqlite-schema";
/// The Pod annotation that names the directory of migrations.
pub const MIGRATIONS_ANNOTATION: &str = "coracle.dev/sqlite-migrations";
/// The Pod annotation whose value `false` turns off the copy of the database before its migrations.
pub const MIGRATIONS_COPY_ANNOTATION: &str = "coracle.dev/sqlite-migrations-copy";
/// The Job annotation with the `APP` that the Job controller adds to [`CLUSTER`] in the Job's Pods.
pub const JOB_ANNOTATION: &str = "coracle.dev/sqlite-app";
/// Marks a Node that accepts [`CLUSTER`]. One of an older release takes that value for an invalid path.
pub const NODE_ANNOTATION: &str = "coracle.dev/replicated-sqlite";
/// Marks a Node that applies migrations. One of an older release ignores [`MIGRATIONS_ANNOTATION`].
pub const MIGRATIONS_NODE_ANNOTATION: &str = "coracle.dev/applies-sqlite-migrations";

/// Returns whether a value of [`ANNOTATION`] selects replicated databases, and not a directory.
pub fn is_replicated(value: &str) -> bool {
    value.split(':').next() == Some(CLUSTER)
}
