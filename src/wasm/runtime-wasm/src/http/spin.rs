//! Routes requests to the components of a Spin application, from clients and from each other.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use spin_app::{Executor, RouteMatch, RouteTarget};

use super::{Request, Response, full_body, handler::Handler, spans, text_response, wagi::WagiHandler};
use crate::{
    container::{guest::Guest, spec::HttpOptions},
    error::{RuntimeError, SpinComponentError},
    trigger::invocation::{Callee, Invoker},
};

/// Spin responds to the paths below this itself. SpinKube's probes use `health`.
const RESERVED_PREFIX: &str = "/.well-known/spin/";
/// The client address that Spin reports for a call from another component.
const CHAINED_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// The host name under which a component reaches its own application.
pub(super) const SELF_HOST: &str = "self.alt";
/// Deeper calls between components are treated as a loop.
const CHAIN_DEPTH_MAX: u32 = 16;

/// A running Spin application.
pub(super) struct SpinApp {
    invoker: Arc<Invoker>,
    app: Arc<spin_app::App>,
    /// The components that have an HTTP trigger or handler, by ID.
    components: HashMap<String, Component>,
    /// The routes that have their own executor, by component ID and pattern.
    routes: HashMap<(String, String), Component>,
    address: SocketAddr,
    has_reported_denial: AtomicBool,
}

enum Component {
    Http(Arc<Handler>),
    Wagi(WagiHandler),
}

impl SpinApp {
    /// `guests` are in the order of `app.components`.
    pub fn new(
        invoker: Arc<Invoker>,
        app: Arc<spin_app::App>,
        guests: &[Guest],
        options: &HttpOptions,
        address: SocketAddr,
    ) -> Result<Arc<Self>, RuntimeError> {
        let mut components = HashMap::new();
        let mut routes = HashMap::new();
        for (manifest, guest) in app.components.iter().zip(guests) {
            let new = |executor| {
                Component::new(invoker.clone(), guest, executor, options)
                    .map_err(|source| RuntimeError::SpinComponent { id: manifest.id.clone(), source })
            };

            let target = RouteTarget::Component(manifest.id.clone());
            let patterns: Vec<_> =
                app.router.triggers().filter(|(_, it)| **it == target).map(|(pattern, _)| pattern).collect();
            if !patterns.is_empty() || guest.program.http_handler().is_some() {
                components.insert(manifest.id.clone(), new(&manifest.executor)?);
            }
            for (pattern, executor) in
                patterns.into_iter().filter_map(|pattern| app.route_executors.get_key_value(pattern?))
            {
                routes.insert((manifest.id.clone(), pattern.clone()), new(executor)?);
            }
        }
        Ok(Arc::new(Self { invoker, app, components, routes, address, has_reported_denial: AtomicBool::new(false) }))
    }

    pub async fn handle(self: &Arc<Self>, request: Request, client: SocketAddr) -> Response {
        match request.uri().path().strip_prefix(RESERVED_PREFIX) {
            Some("health") => return text_response(StatusCode::OK, "OK"),
            Some("info") => {
                return static_response(200, &[("content-type".into(), "application/json".into())], &self.app.info());
            }
            Some(_) => return text_response(StatusCode::NOT_FOUND, ""),
            None => {}
        }

        let route = self.app.router.route(request.uri().path());
        self.dispatch(route, request, client, 0).await
    }

    async fn dispatch(
        self: &Arc<Self>,
        route: Option<RouteMatch>,
        mut request: Request,
        client: SocketAddr,
        depth: u32,
    ) -> Response {
        let not_found = || text_response(StatusCode::NOT_FOUND, "");
        let Some(route) = route else { return not_found() };
        let id = match route.target() {
            RouteTarget::Component(id) => id,
            RouteTarget::Static { status, headers, body } => return static_response(*status, headers, body),
        };
        let of_route = self.routes.iter().find(|((owner, pattern), _)| owner == id && pattern == route.pattern());
        let component = of_route.map(|(_, component)| component).or_else(|| self.components.get(id));

        let container = &self.invoker.container;
        let mut span = spans::start(container, &mut request);
        if let Some(span) = &mut span {
            span.set("http.route", route.pattern());
            span.set("component_id", id);
        }

        let url = request.uri().to_string();
        let chain = Chain { app: self.clone(), depth };
        let response = match component {
            Some(Component::Http(handler)) => {
                set_headers(request.headers_mut(), &route.headers(&url, client));
                handler.handle(request, Some(chain)).await
            }
            Some(Component::Wagi(handler)) => {
                let scope = spans::scope(container, &request);
                telemetry::Scope::run(scope, handler.handle(request, route.cgi_variables(&url, client), chain)).await
            }
            None => not_found(),
        };
        spans::end(span, response)
    }

    /// Gives a request with a relative URL the application's own origin, as Spin does.
    fn set_own_origin(&self, request: &mut Request) -> Result<(), http::Error> {
        let authority = self.address.to_string();
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
        *request.uri_mut() =
            Uri::builder().scheme("http").authority(authority.as_str()).path_and_query(target).build()?;
        request.headers_mut().try_insert(header::HOST, authority.try_into()?)?;
        Ok(())
    }
}

impl Component {
    fn new(
        invoker: Arc<Invoker>,
        guest: &Guest,
        executor: &Executor,
        options: &HttpOptions,
    ) -> Result<Self, SpinComponentError> {
        let callee = Callee::new(invoker, guest);
        match executor {
            Executor::Http => {
                let code = guest.program.http_handler().ok_or(SpinComponentError::NoHttpHandler)?;
                Ok(Self::Http(Handler::new(callee, code.clone(), options)))
            }
            Executor::Wagi { entrypoint, argv } => {
                Ok(Self::Wagi(WagiHandler::new(callee, guest.program.command(Some(entrypoint))?, argv.clone())))
            }
        }
    }
}

fn static_response(status: u16, headers: &[(String, String)], body: &str) -> Response {
    let mut response = Response::new(full_body(body.to_owned()));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    set_headers(response.headers_mut(), headers);
    response
}

/// Replaces existing values, so that a client cannot forge the `spin-*` headers.
fn set_headers(map: &mut http::HeaderMap, headers: &[(String, String)]) {
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) {
            // This fails only if a client has filled the map with 24,576 names.
            let _ = map.try_insert(name, value);
        }
    }
}

/// The destination of an outgoing request that stays within the application.
pub(super) enum LocalTarget {
    /// A relative URL or the host `self.alt`, routed by path.
    Router,
    /// `COMPONENT.spin.internal`.
    Component(String),
}

impl LocalTarget {
    pub fn of(uri: &Uri) -> Option<Self> {
        match uri.host() {
            None | Some("" | SELF_HOST) => Some(Self::Router),
            Some(host) => spin_app::service_chaining_target(host).map(|id| Self::Component(id.to_owned())),
        }
    }
}

/// An instance's position in a chain of calls between components.
#[derive(Clone)]
pub(crate) struct Chain {
    app: Arc<SpinApp>,
    depth: u32,
}

impl Chain {
    /// Returns whether another instance is waiting for this one.
    pub(super) fn is_nested(&self) -> bool {
        self.depth > 0
    }

    /// Calls a component in this process. The future is boxed because it is recursive.
    pub(super) fn call(
        self,
        target: LocalTarget,
        mut request: Request,
    ) -> BoxFuture<'static, Result<Response, wasmtime_wasi_http::Error>> {
        async move {
            if self.depth >= CHAIN_DEPTH_MAX {
                return Err(wasmtime_wasi_http::Error::LoopDetected);
            }

            if matches!(target, LocalTarget::Router) {
                self.app.set_own_origin(&mut request).map_err(|_| wasmtime_wasi_http::Error::HttpRequestUriInvalid)?;
            }

            let path = request.uri().path();
            let route = match target {
                LocalTarget::Router => self.app.app.router.route(path),
                LocalTarget::Component(id) => Some(RouteMatch::for_component(&id, path)),
            };
            Ok(self.app.dispatch(route, request, CHAINED_CLIENT, self.depth + 1).await)
        }
        .boxed()
    }

    /// Explains the first denied request in the log. The guest sees only an error code.
    pub(super) fn report_denied(&self, origin: &str) {
        if !self.app.has_reported_denial.swap(true, Ordering::Relaxed) {
            self.app
                .invoker
                .container
                .report(format_args!("denied a request to {origin}; add it to allowed_outbound_hosts"));
        }
    }
}
