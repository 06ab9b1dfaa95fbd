//! Answers a guest's outgoing requests for its container's own static files.

use std::sync::{Arc, Weak};

use http::{Uri, header};

use super::{Action, Site, response::not_found};
use crate::{
    http::{Request, Response},
    trigger::invocation::Invoker,
};

const HOST: &str = "assets.coracle.internal";

/// A container's static files, as its guests see them. The default has none.
#[derive(Default)]
pub(crate) struct AssetsBinding {
    site: Option<Arc<Site>>,
    /// Weak, because the invoker owns the container's resources, which own this.
    invoker: Weak<Invoker>,
}

impl AssetsBinding {
    pub(in crate::http) fn new(site: Arc<Site>, invoker: &Arc<Invoker>) -> Self {
        Self { site: Some(site), invoker: Arc::downgrade(invoker) }
    }

    pub(in crate::http) fn is_target(uri: &Uri) -> bool {
        uri.host().is_some_and(|host| host.trim_end_matches('.').eq_ignore_ascii_case(HOST))
    }

    /// Responds like a site without a handler.
    pub(in crate::http) fn respond(&self, mut request: Request) -> Response {
        let Some((site, invoker)) = self.site.as_ref().zip(self.invoker.upgrade()) else { return not_found() };

        // A guest that forwards its client's headers may still read the body.
        request.headers_mut().remove(header::ACCEPT_ENCODING);
        match site.dispatch(&request, false, &invoker) {
            Action::Respond(response) => response,
            Action::CallGuest { .. } => not_found(),
        }
    }
}
