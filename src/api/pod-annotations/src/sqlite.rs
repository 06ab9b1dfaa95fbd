//! The values of [`SQLITE`](crate::SQLITE) for replicated databases, and the annotations of other objects that go with them.

/// The value for replicated databases. The runtime requires the form `cluster:APP`, and the kubelet adds the name of
/// the Pod's workload if it is missing.
pub const CLUSTER: &str = "cluster";
/// The Job annotation with the `APP` that the Job controller adds to [`CLUSTER`] in the Job's Pods.
pub const JOB_ANNOTATION: &str = "coracle.dev/sqlite-app";
/// Set on each Node, because release 0.2.0 selects [`CLUSTER`] for a new app only if all Nodes have it.
pub const NODE_ANNOTATION: &str = "coracle.dev/replicated-sqlite";
/// Set on each Node, because release 0.2.0 deploys migrations only if all Nodes have it.
pub const MIGRATIONS_NODE_ANNOTATION: &str = "coracle.dev/applies-sqlite-migrations";

/// Returns whether a value of [`SQLITE`](crate::SQLITE) selects replicated databases, and not a directory.
pub fn is_replicated(value: &str) -> bool {
    value.split(':').next() == Some(CLUSTER)
}
