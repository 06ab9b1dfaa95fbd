//! Label selectors and field selectors.

mod fields;
mod labels;
mod lexer;

pub use fields::{FieldRequirement, FieldSelector};
pub use labels::{LabelSelector, Operator, Requirement, SelectorError, matches_map, matches_selector};
