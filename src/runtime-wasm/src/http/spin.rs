//! Routes requests to the components of a Spin application, from clients and from each other.

use std::{
    collections::HashMap,
    error::Error,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use images::SpinImage;
use spin_app::{COMPONENTS_TO_RETAIN, Executor, RouteMatch, RouteTarget};

use super::{Request, Response, context::ServerContext, full_body, handler::Handler, text_response, wagi::WagiHandler};
use crate::{
    environment::Environment,
    error::RuntimeError,
    loader::{LinkedProgram, ProgramKind},
    spec::ContainerSpec,
};

/// Spin responds to this itself, and SpinKube's probes rely on it.
const HEALTH_PATH: &str = "/.well-known/spin/health";
/// The client address that Spin reports for a call from another component.
const CHAINED_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// The host name under which a component reaches its own application.
pub(super) const SELF_HOST: &str = "self.alt";
/// Deeper calls between components are treated as a loop.
const CHAIN_DEPTH_MAX: u32 = 16;

/// A running Spin application.
pub(super) struct SpinApp {
    context: Arc<ServerContext>,
    app: Arc<spin_app::App>,
    components: HashMap<String, Component>,
    has_reported_denial: AtomicBool,
}

enum Component {
    Http(Arc<Handler>),
    Wagi(WagiHandler),
}

impl SpinApp {
    /// Links and configures the components that the container runs, and returns their programs too.
    pub fn new(
        context: &Arc<ServerContext>,
        environment: &Environment,
        image: &SpinImage,
        spec: &ContainerSpec,
    ) -> Result<(Arc<Self>, Vec<Arc<LinkedProgram>>), RuntimeError> {
        let app = match spec.env.iter().rfind(|(name, _)| name == COMPONENTS_TO_RETAIN) {
            Some((_, list)) => Arc::new(image.app.retain_components(list).map_err(RuntimeError::SpinSelection)?),
            None => image.app.clone(),
        };

        let (mut components, mut programs) = (HashMap::new(), Vec::new());
        for (index, manifest) in app.components.iter().enumerate() {
            let load = || {
                let content = image.components.get(&manifest.id).ok_or("the image has no code for it")?;
                let program = context.container.runtime.loader.load(&content.program)?;
                let (files, dir) = (content.files.as_deref(), spec.dir.join(format!("component-{index}")));
                let environment = environment.for_spin_component(spec, &app, manifest, &program, files, &dir)?;
                Component::new(context.clone(), environment, &program, &manifest.executor).map(|it| (it, program))
            };

            let failed = |error: Box<dyn Error>| RuntimeError::SpinComponent {
                id: manifest.id.clone(),
                message: error.to_string(),
            };
            let (component, program) = load().map_err(failed)?;
            components.insert(manifest.id.clone(), component);
            programs.push(program);
        }

        let app = Self { context: context.clone(), app, components, has_reported_denial: AtomicBool::new(false) };
        Ok((Arc::new(app), programs))
    }

    pub async fn handle(self: &Arc<Self>, request: Request, client: SocketAddr) -> Response {
        if request.uri().path() == HEALTH_PATH {
            return text_response(StatusCode::OK, "OK");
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
        let component = match route.target() {
            RouteTarget::Component(id) => self.components.get(id),
            RouteTarget::Static { status, headers, body } => return static_response(*status, headers, body),
        };

        let url = request.uri().to_string();
        let chain = Chain { app: self.clone(), depth };
        match component {
            Some(Component::Http(handler)) => {
                set_headers(request.headers_mut(), &route.headers(&url, client));
                handler.handle(request, Some(chain)).await
            }
            Some(Component::Wagi(handler)) => handler.handle(request, route.cgi_variables(&url, client), chain).await,
            None => not_found(),
        }
    }
}

impl Component {
    fn new(
        context: Arc<ServerContext>,
        environment: Environment,
        program: &LinkedProgram,
        executor: &Executor,
    ) -> Result<Self, Box<dyn Error>> {
        let memory = program.initial_memory_bytes;
        match (executor, &program.kind) {
            (Executor::Http, ProgramKind::Http(pre)) => {
                Ok(Self::Http(Handler::new(context, Arc::new(environment), pre.clone(), memory)))
            }
            (Executor::Http, ProgramKind::Command(_)) => {
                Err(r#"it exports no HTTP handler; a CGI program needs executor = { type = "wagi" }"#.into())
            }
            (Executor::Wagi { entrypoint, .. }, _) if entrypoint != "_start" => {
                Err(format!("the Wagi entrypoint {entrypoint:?} is not supported; use _start").into())
            }
            (Executor::Wagi { argv, .. }, _) => {
                Ok(Self::Wagi(WagiHandler::new(context, environment, program.command()?, memory, argv.clone())))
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
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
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
        request: Request,
    ) -> BoxFuture<'static, Result<Response, wasmtime_wasi_http::Error>> {
        async move {
            if self.depth >= CHAIN_DEPTH_MAX {
                return Err(wasmtime_wasi_http::Error::LoopDetected);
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
                .context
                .container
                .report(format_args!("denied a request to {origin}; add it to allowed_outbound_hosts"));
        }
    }
}
