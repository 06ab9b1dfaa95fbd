//! Routes the outgoing HTTP requests of an instance.

use std::sync::Arc;

use futures::{FutureExt, TryFutureExt};
use http::uri::Scheme;
use spin_app::AllowedHosts;
use wasmtime_wasi_http::{Error, RequestOptions, WasiHttpHooks, p2, p3};

use super::{AssetsBinding, Chain, Request, Response, live, spin::LocalTarget};
use crate::{
    container::environment::{ContainerResources, Environment},
    memory::host_resources::SMALL_BODY_CHUNK_BYTES,
};

/// The number of bodies per request that get wasmtime's 1 MiB write size. They are not charged to the memory limit.
const LARGE_BODIES_MAX: usize = 4;

type IoResult = Box<dyn Future<Output = Result<(), Error>> + Send>;
type Sending = Box<dyn Future<Output = Result<(Response, IoResult), Error>> + Send>;

/// The `wasi:http` hooks of one instance.
pub(crate) struct HttpHooks {
    pub container: Arc<ContainerResources>,
    /// The ID of a Spin component.
    pub component: Option<Arc<str>>,
    allowed_hosts: Option<Arc<AllowedHosts>>,
    chain: Option<Chain>,
    bodies: usize,
    /// Whether the current request has yet to subscribe to an expired deadline.
    pub(super) may_skip_yield: bool,
}

impl HttpHooks {
    pub fn new(environment: &Environment, chain: Option<Chain>) -> Self {
        Self {
            container: environment.container.clone(),
            component: environment.component.clone(),
            allowed_hosts: environment.allowed_hosts.clone(),
            chain,
            bodies: 0,
            may_skip_yield: false,
        }
    }

    pub(super) fn is_spin(&self) -> bool {
        self.chain.is_some()
    }

    pub fn set_chain(&mut self, chain: Option<Chain>) {
        self.chain = chain;
    }

    pub fn begin_request(&mut self) {
        self.bodies = 0;
        self.may_skip_yield = true;
    }

    fn body_chunk_size(&mut self, large: usize) -> usize {
        self.bodies += 1;
        if self.bodies <= LARGE_BODIES_MAX { large } else { SMALL_BODY_CHUNK_BYTES }
    }

    /// Checks a Spin component's `allowed_outbound_hosts`.
    fn is_allowed(&self, request: &Request, target: Option<&LocalTarget>) -> bool {
        let Some(allowed) = &self.allowed_hosts else { return true };
        let uri = request.uri();
        let scheme = uri.scheme_str().unwrap_or("http");
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(if uri.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 });

        let is_allowed = match target {
            Some(LocalTarget::Router) => allowed.allows_self(),
            _ => allowed.allows_url(scheme, host, port),
        };
        if !is_allowed && let Some(chain) = &self.chain {
            chain.report_denied(&format!("{scheme}://{host}:{port}"));
        }
        is_allowed
    }
}

impl WasiHttpHooks for HttpHooks {
    fn send_request(
        &mut self,
        mut request: Request,
        options: Option<RequestOptions>,
        _response_result: IoResult,
    ) -> Sending {
        if AssetsBinding::is_target(request.uri()) {
            let response = self.container.assets.get_or_init(AssetsBinding::default).respond(request);
            let io: IoResult = Box::new(std::future::ready(Ok(())));
            return Box::new(std::future::ready(Ok((response, io))));
        }

        let target = self.chain.as_ref().and_then(|_| LocalTarget::of(request.uri()));
        if !self.is_allowed(&request, target.as_ref()) {
            return Box::new(std::future::ready(Err(Error::HttpRequestDenied)));
        }

        let span = telemetry::Scope::current().map(|scope| scope.http_client(&mut request));
        let sending: Sending = match self.chain.clone().zip(target) {
            Some((chain, target)) => Box::new(async move {
                let response = chain.call(target, request).await?;
                Ok((response, Box::new(std::future::ready(Ok(()))) as IoResult))
            }),
            None if live::is_publish_target(request.uri()) => {
                let publishing = live::publish(self.container.clone(), request);
                Box::new(publishing.map(|response| Ok((response, Box::new(std::future::ready(Ok(()))) as IoResult))))
            }
            None => {
                let network = self.container.network.clone();
                let sending = network.send_request(request, options.unwrap_or_default(), self.component.clone());
                Box::new(sending.map_ok(|(mut response, io)| {
                    live::remove_instructions(response.headers_mut());
                    (response, io)
                }))
            }
        };

        let Some(mut span) = span else { return sending };
        Box::new(async move {
            let result = Box::into_pin(sending).await;
            match &result {
                Ok((response, _)) => span.set_status(response.status()),
                Err(error) => span.fail(error),
            }
            result
        })
    }

    fn p2_outgoing_body_chunk_size(&mut self) -> usize {
        self.body_chunk_size(p2::DEFAULT_OUTGOING_BODY_CHUNK_SIZE)
    }

    fn p3_outgoing_body_chunk_size(&mut self) -> usize {
        self.body_chunk_size(p3::DEFAULT_OUTGOING_BODY_CHUNK_SIZE)
    }
}
