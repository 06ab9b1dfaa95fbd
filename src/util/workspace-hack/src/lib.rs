//! Unifies the features of third-party dependencies across the workspace.
//!
//! Cargo resolves features for the selected packages only, so `cargo test -p CRATE` would recompile dependencies with fewer
//! features than a workspace build enables. Every crate depends on this empty one, whose manifest enables the union.
//! `tests/e2e/features.rs` names the dependency to add when the two diverge.

#![forbid(unsafe_code)]
