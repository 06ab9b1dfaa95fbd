//! Server-side apply and field ownership (upstream: `structured-merge-diff`). Objects are treated as sets of field
//! paths, and are compared and merged according to their schema.
//!
//! ```text
//! set           sets of field paths, and their FieldsV1 encoding
//! encoded_set   editing of sets in that encoding
//! shape         the merge granularity of a value: leaf, map, set or keyed list
//! compare       the added, modified and removed fields between two objects
//! merge         merging objects, and listing or removing their field paths
//! validate      schema checks on an apply configuration
//! managers      metadata.managedFields on create, update and apply
//! last_applied  migration from client-side kubectl apply
//! ```

mod compare;
mod encoded_set;
mod last_applied;
mod managers;
mod merge;
mod set;
mod shape;
mod validate;

pub use self::{
    compare::Difference,
    last_applied::apply,
    managers::{ApplyError, ApplyResult, Conflict, Request, create, equal_except_times, update},
    merge::{field_paths, merge, remove_paths},
    set::{FieldSet, PathElement},
    validate::validate,
};
