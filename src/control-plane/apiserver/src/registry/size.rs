//! Limits on the size of an object.
//!
//! Each limit leaves room for the later stages of the object's life: a spec for its status, and both for the deletion. An object
//! that is already larger, such as one whose status has used its room, can be changed unless it grows.

use apimachinery::{
    budget::{self, OBJECT_VALUES_MAX, Size},
    meta::is_deleting,
};
use serde_json::Value;

use crate::{encoding::EncodedObject, endpoints::Failure, fail, resources::Resource};

/// The part of the store's limit that each later stage gets.
const STAGE_BYTES: usize = 16 << 10;

/// The kind of a write, in the order of an object's life.
#[derive(Debug, Clone, Copy)]
pub enum Stage {
    /// The main resource.
    Spec,
    /// A subresource.
    Status,
    /// Any part of a terminating object.
    Deletion,
}

impl Stage {
    /// Returns the stage of a write that replaces `old`.
    pub fn of(is_subresource: bool, old: Option<&Value>) -> Self {
        match old {
            Some(old) if is_deleting(old) => Self::Deletion,
            _ if is_subresource => Self::Status,
            _ => Self::Spec,
        }
    }

    /// Checks the number of values and list items.
    ///
    /// # Errors
    /// Returns 413 if there are too many.
    pub fn check_values(self, resource: &Resource, object: &Value, old: Option<&Value>) -> Result<(), Failure> {
        let percent = match self {
            Self::Spec => 100,
            Self::Status => 115,
            Self::Deletion => 120,
        };
        let size = Size::of(object);
        let check = |limit: usize, what: &str, measure: fn(Size) -> usize| -> Result<(), Failure> {
            let limit = limit * percent / 100;
            if measure(size) > limit && old.is_none_or(|old| measure(size) > measure(Size::of(old))) {
                return Err(fail::too_many(limit, what).into());
            }
            Ok(())
        };

        check(OBJECT_VALUES_MAX, "values", |size| size.values)?;
        if resource.custom.is_none() {
            check(budget::items_max(&resource.kind), "list items", |size| size.items)?;
        }
        Ok(())
    }

    /// Checks the stored size.
    ///
    /// # Errors
    /// Returns 413 if it is too large.
    pub fn check_bytes(self, object: &EncodedObject, old: Option<&EncodedObject>) -> Result<(), Failure> {
        let later_stages = Self::Deletion as usize - self as usize;
        let limit = storage::MAX_REQUEST_BYTES - later_stages * STAGE_BYTES;
        let bytes = object.stored().len();
        if bytes > limit && old.is_none_or(|old| bytes > old.stored().len()) {
            return Err(fail::too_many(limit, "bytes").into());
        }
        Ok(())
    }
}
