//! `fermyon:spin/http`, the outgoing HTTP interface of Spin 1. Requests take the same path as those of `wasi:http`.

use std::sync::Arc;

use bytes::Bytes;
use http::Uri;
use http_body_util::{BodyExt, Full};
use wasmtime::component::{HasSelf, Linker};
use wasmtime_wasi_http::{Error, WasiBody, WasiHttpView};

use self::bindings::fermyon::spin::{
    http as outbound,
    http_types::{self, HttpError, Method, Request, Response},
};
use crate::{instance::InstanceState, memory::MemoryBudget};

mod bindings {
    wasmtime::component::bindgen!({ path: "wit/spin-http.wit", world: "outbound-http", imports: { default: async } });
}

/// The interfaces that this module provides in addition to WASI.
pub(crate) const INTERFACES: &[&str] = &["fermyon:spin/http", "fermyon:spin/http-types"];

/// The interface buffers the response body. This is Spin's limit.
const BODY_BYTES_MAX: usize = 128 << 20;

pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    outbound::add_to_linker::<_, HasSelf<_>>(linker, |state| state)
}

impl http_types::Host for InstanceState {}

impl outbound::Host for InstanceState {
    async fn send_request(&mut self, request: Request) -> Result<Response, HttpError> {
        let request = to_http_request(request)?;
        let budget = self.network.pod().budget.clone();

        let sending = self.http().hooks.send_request(request, None, Box::new(async { Ok(()) }));
        let (response, io) = Box::into_pin(sending).await.map_err(to_spin_error)?;
        let _io = wasmtime_wasi::runtime::spawn(Box::into_pin(io));

        let (head, body) = response.into_parts();
        let headers = head
            .headers
            .iter()
            .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into()));
        let headers = Some(headers.collect());
        Ok(Response { status: head.status.as_u16(), headers, body: Some(read_body(body, &budget).await?) })
    }
}

/// A URI that is only a path addresses the application itself. `params` is deprecated, and Spin does not send it either.
fn to_http_request(request: Request) -> Result<http::Request<WasiBody>, HttpError> {
    let method = match request.method {
        Method::Get => http::Method::GET,
        Method::Post => http::Method::POST,
        Method::Put => http::Method::PUT,
        Method::Delete => http::Method::DELETE,
        Method::Patch => http::Method::PATCH,
        Method::Head => http::Method::HEAD,
        Method::Options => http::Method::OPTIONS,
    };
    let uri: Uri = request.uri.parse().map_err(|_| HttpError::InvalidUrl)?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) && !request.uri.starts_with('/') {
        return Err(HttpError::InvalidUrl);
    }

    let mut builder = http::Request::builder().method(method).uri(uri);
    for (name, value) in request.headers {
        // The host sets the framing headers, as for `wasi:http`.
        let is_named = |header: &http::HeaderName| name.eq_ignore_ascii_case(header.as_str());
        if !wasmtime_wasi_http::DEFAULT_FORBIDDEN_HEADERS.iter().any(is_named)
            && !is_named(&http::header::CONTENT_LENGTH)
        {
            builder = builder.header(name, value);
        }
    }

    let body = Full::new(Bytes::from(request.body.unwrap_or_default()));
    builder.body(body.map_err(Error::from).boxed_unsync()).map_err(|_| HttpError::RequestError)
}

async fn read_body(mut body: WasiBody, budget: &Arc<MemoryBudget>) -> Result<Vec<u8>, HttpError> {
    let mut bytes = Vec::new();
    let mut reservation = budget.reserve(0).map_err(|_| HttpError::RuntimeError)?;

    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(to_spin_error)?.into_data() else { continue };
        if bytes.len() + data.len() > BODY_BYTES_MAX {
            return Err(HttpError::RuntimeError);
        }

        reservation.resize(bytes.len() + data.len()).map_err(|_| HttpError::RuntimeError)?;
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

fn to_spin_error(error: Error) -> HttpError {
    match error {
        Error::HttpRequestDenied | Error::DestinationIpProhibited => HttpError::DestinationNotAllowed,
        Error::HttpRequestUriInvalid => HttpError::InvalidUrl,
        Error::ConnectionLimitReached => HttpError::TooManyRequests,
        _ => HttpError::RuntimeError,
    }
}
