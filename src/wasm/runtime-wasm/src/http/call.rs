//! Calls the handler export of an instance, for each version of it.

use futures::FutureExt;
use http_body_util::BodyExt;
use telemetry::Scope;
use wasmtime::{
    Store,
    component::{Accessor, Instance},
};
use wasmtime_wasi_http::{
    WasiHttpView,
    p2::{
        self,
        bindings::http::types::Scheme,
        body::{HostOutgoingBody, StreamContext},
    },
    p3,
};

use super::{
    Request, Response,
    buffered::{BufferedHandler, BufferedRequest},
    exchange::Responder,
    read_ahead::ReadAhead,
    spans,
    streams::Occupancy,
};
use crate::{
    instance::InstanceState,
    loader::{HandlerPre, HttpIndices},
    trigger::invocation::InFlight,
};

/// The handler export of an instance.
pub(crate) enum Export {
    P2(p2::bindings::Proxy, Option<BufferedHandler>),
    P3(p3::bindings::Service),
    Spin1(wasm_compat::InboundHttp),
}

impl Export {
    pub(super) fn load(
        pre: &HandlerPre,
        store: &mut Store<InstanceState>,
        instance: &Instance,
    ) -> wasmtime::Result<Self> {
        Ok(match &pre.http {
            Some(HttpIndices::P2(indices)) => {
                Self::P2(indices.load(&mut *store, instance)?, BufferedHandler::load(store, instance)?)
            }
            Some(HttpIndices::P3(indices)) => Self::P3(indices.load(store, instance)?),
            None => Self::Spin1(wasm_compat::InboundHttp::new(store, instance)?),
        })
    }
}

pub(super) type GuestResult = Result<Response, NoResponse>;

/// A guest finished without a response. The codes are boxed, because every request allocates a channel for this type.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoResponse {
    #[error("the guest returned without setting a response")]
    NotSet,
    #[error("the guest returned an error: {0:?}")]
    ErrorP2(Box<p2::bindings::http::types::ErrorCode>),
    #[error("the guest returned an error: {0:?}")]
    ErrorP3(Box<p3::bindings::http::types::ErrorCode>),
}

/// A request on its way to an instance.
pub(super) struct Job {
    pub request: Request,
    pub responder: Responder,
    pub in_flight: InFlight,
    pub occupancy: Occupancy,
}

/// Handles one request, and returns its in-flight marker for work that the guest continues in the background.
pub(super) async fn call(accessor: &Accessor<InstanceState>, export: &Export, job: Job) -> wasmtime::Result<InFlight> {
    let Job { mut request, responder, in_flight, occupancy: _occupancy } = job;
    accessor.with(|mut store| {
        let hooks = &mut store.get().http_hooks;
        hooks.begin_request();
        if hooks.container.tracer.is_some() {
            Scope::switch_to(spans::scope(&hooks.container, &request));
        }
    });

    match export {
        Export::Spin1(handler) => responder.send(Ok(Box::pin(handler.handle(accessor, request)).await?)),
        Export::P2(_, Some(handler)) if let Some(request) = BufferedRequest::take(&mut request) => {
            handler.call(accessor, request, responder).await?;
        }
        Export::P2(proxy, _) => call_p2(accessor, proxy, request, responder).await?,
        Export::P3(service) => match call_p3(accessor, service, request).await? {
            Ok(response) => respond_p3(response, responder).await,
            Err(cause) => responder.send(Err(cause)),
        },
    }
    Ok(in_flight)
}

async fn call_p2(
    accessor: &Accessor<InstanceState>,
    proxy: &p2::bindings::Proxy,
    request: Request,
    responder: Responder,
) -> wasmtime::Result<()> {
    let scheme = if request.uri().scheme_str() == Some("https") { Scheme::Https } else { Scheme::Http };
    let arguments = accessor.with(|mut store| {
        let mut http = store.get().http();
        let request = http.new_incoming_request(scheme, request)?;

        let responder = responder.clone();
        let response = http.new_response_outparam_from_callback(move |result| {
            responder.send(result.map_err(|code| NoResponse::ErrorP2(Box::new(code))))
        })?;
        wasmtime::error::Ok((request, response))
    })?;

    proxy.wasi_http_incoming_handler().func_handle().call_concurrent(accessor, arguments).await?;
    responder.send(Err(NoResponse::NotSet));
    Ok(())
}

async fn call_p3(
    accessor: &Accessor<InstanceState>,
    service: &p3::bindings::Service,
    request: Request,
) -> wasmtime::Result<GuestResult> {
    let (request, body_result) = accessor.with(|mut store| {
        let (request, body_result) = p3::Request::from_http(&mut store.get().http_hooks, request);
        (request, body_result.boxed())
    });

    match service.handle(accessor, request).await? {
        Ok(response) => accessor.with(|store| response.into_http(store, body_result)).map(Ok),
        Err(code) => Ok(Err(NoResponse::ErrorP3(Box::new(code)))),
    }
}

/// Resolves when the body no longer needs the store, whose event loop pumps it even after the guest's task has exited.
async fn respond_p3(response: Response, responder: Responder) {
    let (head, body) = response.into_parts();
    let body = ReadAhead::new(body);
    responder.send(Ok(Response::from_parts(head, body.clone().boxed_unsync())));

    tokio::select! {
        biased;
        true = body.fill() => {}
        () = responder.closed() => {}
    }
}

/// Makes every unfinished WASI 0.2 body end in an error. Merely dropping one would make a truncated body look complete.
pub(super) fn abort_outgoing_bodies(state: &mut InstanceState) {
    for body in
        state.table.iter_mut().filter_map(|(_, entry)| entry.into_entry_mut().downcast_mut::<HostOutgoingBody>())
    {
        let (placeholder, _) = HostOutgoingBody::new(StreamContext::Response, None, 1, 1);
        std::mem::replace(body, placeholder).abort();
    }
}
