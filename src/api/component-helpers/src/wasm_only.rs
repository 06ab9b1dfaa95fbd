//! The label of a Node that cannot run Linux containers, because its built-in runtime is not root.

/// The key of the label. Nodes of Kubernetes, and of earlier releases, never have it.
pub const LABEL: &str = "coracle.dev/wasm-only";
/// Its value.
pub const VALUE: &str = "true";
