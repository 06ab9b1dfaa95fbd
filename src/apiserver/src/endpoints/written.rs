//! The result of a create or update.

use http::StatusCode;
use serde_json::Value;

use super::{HandlerResult, Renderer};
use crate::{
    convert,
    encoding::{self, EncodedObject},
    resources::Resource,
};

/// A created or updated object, in the version of the request.
#[derive(Debug)]
pub struct Written {
    /// The object, with its `resourceVersion` if it has one.
    pub object: Value,
    /// The stored bytes and their revision, if they are served without conversion.
    stored: Option<(EncodedObject, u64)>,
}

impl Written {
    /// Wraps the result of a dry run.
    pub fn dry_run(object: Value) -> Self {
        Self { object, stored: None }
    }

    /// Wraps an object that the store holds as `encoded` at `revision`.
    pub fn stored(resource: &Resource, mut object: Value, encoded: EncodedObject, revision: u64) -> Self {
        encoding::set_resource_version(&mut object, revision);
        Self { object, stored: convert::is_identity(resource).then_some((encoded, revision)) }
    }

    /// Renders the response. In JSON, a built-in object has the same bytes as in its watch event, so it is not encoded
    /// again, and clients that share objects by their bytes decode it only once.
    ///
    /// # Errors
    /// See [`Renderer::write`].
    pub fn render(self, renderer: &Renderer, code: StatusCode) -> HandlerResult {
        let response = self.stored.and_then(|(encoded, revision)| renderer.encoded(code, &encoded, revision));
        response.map_or_else(|| renderer.object(code, self.object), Ok)
    }
}
