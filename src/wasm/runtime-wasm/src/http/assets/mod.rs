//! Serves an image's static assets from its [assets layer](images::assets), without an instance.
//!
//! A request's path is only ever a key of the index, and never a path on disk. All containers of an image share one
//! index and one descriptor of the layer.

pub(super) mod binding;
mod headers;
mod layer;
mod response;
mod routing;

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use http::{HeaderValue, Method, StatusCode, header};
use images::assets::{HeaderRules, Index, IndexError, Redirect, Redirects};
use parking_lot::{Mutex, RwLock};

use self::{
    layer::{FileCache, Layer},
    routing::Route,
};
use super::{Request, Response, probe::is_probe, text_response};
use crate::trigger::invocation::Invoker;

/// The assets of one image.
pub(super) struct Site {
    index: Index,
    header_rules: HeaderRules,
    redirects: Redirects,
    layer: Arc<Layer>,
    /// The size of the index, after which the content starts.
    index_bytes: u64,
}

/// The handling of a request to a container with assets.
pub(super) enum Action {
    Respond(Response),
    /// The guest responds. If its status is 404, `not_found` replaces its response.
    CallGuest {
        not_found: Option<Box<Response>>,
    },
}

/// The sites that containers use.
#[derive(Default)]
pub(crate) struct SiteCache {
    /// By the path of their layer.
    sites: Mutex<HashMap<PathBuf, Weak<Site>>>,
    files: Arc<RwLock<FileCache>>,
}

impl SiteCache {
    /// Blocks while it reads the index of a site that is not in use yet.
    pub(super) fn load(&self, layer: &Path) -> Result<Arc<Site>, IndexError> {
        let mut sites = self.sites.lock();
        if let Some(site) = sites.get(layer).and_then(Weak::upgrade) {
            return Ok(site);
        }

        let file = fs::File::open(layer)?;
        let (index, index_bytes) = Index::read(&file, file.metadata()?.len())?;
        // The client has reported the invalid lines.
        let header_rules = HeaderRules::parse(&index.headers, |_, _| {});
        let redirects = Redirects::parse(&index.redirects, |_, _| {});
        let content = Layer::new(file, self.files.clone());
        let site = Arc::new(Site { index, header_rules, redirects, layer: content, index_bytes });

        sites.retain(|_, site| site.strong_count() > 0);
        sites.insert(layer.to_owned(), Arc::downgrade(&site));
        Ok(site)
    }
}

impl Site {
    pub fn handle(&self, request: &Request, invoker: &Arc<Invoker>) -> Action {
        self.dispatch(request, self.index.has_handler, invoker)
    }

    /// Applies `_redirects` and `_headers` around [`Self::serve`]. Neither applies to the handler's responses.
    fn dispatch(&self, request: &Request, has_handler: bool, invoker: &Arc<Invoker>) -> Action {
        let path = request.uri().path();
        let is_exempt = is_probe(request) || (has_handler && routing::is_handler_first(&self.index, path));
        let mut action = match self.redirects.find(request.uri()).filter(|_| !is_exempt) {
            Some(Redirect::To(status, location)) => Action::Respond(response::redirect(status, location)),
            Some(Redirect::Rewrite(path)) => self.serve(&path, request, has_handler, invoker),
            None => self.serve(path, request, has_handler, invoker),
        };

        let response = match &mut action {
            Action::Respond(response) => Some(response),
            Action::CallGuest { not_found } => not_found.as_deref_mut(),
        };
        if let Some(response) = response {
            self.header_rules.apply(request.uri().host().unwrap_or_default(), path, response.headers_mut());
            // During a rollout, an old replica lacks the new files, which a rule may call immutable.
            if response.status().is_client_error() || response.status().is_server_error() {
                response.headers_mut().extend(response::revalidated());
            }
        }
        action
    }

    /// Handles `request` as one for `path`.
    fn serve(&self, path: &str, request: &Request, has_handler: bool, invoker: &Arc<Invoker>) -> Action {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return if has_handler {
                Action::CallGuest { not_found: None }
            } else {
                Action::Respond(method_not_allowed())
            };
        }

        // The handler's response is final, even a 404, because it may be hiding the file.
        if has_handler && routing::is_handler_first(&self.index, path) {
            return Action::CallGuest { not_found: None };
        }

        let is_probe = is_probe(request);
        let route = routing::route(&self.index, path);
        // A probe of `/` must detect a broken handler even though there is an `index.html`.
        let is_guest_first = has_handler
            && match route {
                Route::File(_) => false,
                Route::Page(_) | Route::Directory => is_probe,
                Route::Missing(_) => true,
            };

        let response = match route {
            Route::File(file) | Route::Page(file) => Some(self.file_response(file, request, invoker)),
            Route::Directory => Some(response::redirect_to_directory(path, request.uri())),
            Route::Missing(_) if is_probe => {
                (!has_handler && path == "/").then(|| text_response(StatusCode::OK, "ok\n"))
            }
            Route::Missing(kind) => self.missing_response(kind, request, has_handler, invoker),
        };
        match response {
            Some(response) if !is_guest_first => Action::Respond(response),
            None if !has_handler => Action::Respond(response::not_found()),
            response => Action::CallGuest { not_found: response.map(Box::new) },
        }
    }

    /// Returns the fallback or the 404 page. Beside a handler, only a navigation gets either, so an API keeps its own
    /// errors.
    fn missing_response(
        &self,
        kind: routing::PathKind,
        request: &Request,
        has_handler: bool,
        invoker: &Arc<Invoker>,
    ) -> Option<Response> {
        let is_navigation = headers::is_navigation(request.headers());
        if has_handler && !is_navigation {
            return None;
        }

        let fallback = self.index.fallback.as_ref().filter(|_| kind.gets_fallback(is_navigation));
        let mut response = match fallback.and_then(|path| self.index.files.get(path)) {
            Some(file) => self.file_response(file, request, invoker),
            None => self.not_found_page(self.index.files.get("/404.html")?, request, invoker),
        };
        response
            .headers_mut()
            .insert(header::VARY, HeaderValue::from_static("accept, accept-encoding, sec-fetch-mode"));
        Some(response)
    }
}

fn method_not_allowed() -> Response {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "method not allowed\n");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}
