//! `fermyon:spin/http`. Requests take the same path as those of `wasi:http`.

use http::Uri;
use wasmtime_wasi_http::{Error, WasiBody};

use super::message::{self, BodyError, HttpError, METHODS, Request, Response};
use crate::{CompatView, MemoryCharge};

pub(super) async fn send_request<T: CompatView>(state: &mut T, request: Request) -> Result<Response, HttpError> {
    let new_charge = |state: &T| state.memory_charge().map_err(|_| HttpError::RuntimeError);
    let request = to_http_request(request, new_charge(state)?)?;

    let sending = state.http().hooks.send_request(request, None, Box::new(async { Ok(()) }));
    let (response, io) = Box::into_pin(sending).await.map_err(to_spin_error)?;
    let _io = wasmtime_wasi::runtime::spawn(Box::into_pin(io));

    let (head, body) = response.into_parts();
    let mut charge = new_charge(state)?;
    let body = message::read_body(body, &mut *charge).await.map_err(|error| match error {
        BodyError::TooLarge => HttpError::RuntimeError,
        BodyError::Read(error) => to_spin_error(error),
    })?;
    Ok(Response { status: head.status.as_u16(), headers: Some(message::header_list(&head.headers)), body: Some(body) })
}

/// A URI that is only a path addresses the application itself. `params` is deprecated, and Spin does not send it either.
fn to_http_request(request: Request, charge: Box<dyn MemoryCharge>) -> Result<http::Request<WasiBody>, HttpError> {
    let uri: Uri = request.uri.parse().map_err(|_| HttpError::InvalidUrl)?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) && !request.uri.starts_with('/') {
        return Err(HttpError::InvalidUrl);
    }

    let (_, method) = METHODS.into_iter().find(|(method, _)| *method == request.method).expect("all are listed");
    let body = message::charged_body(request.body.unwrap_or_default(), charge).map_err(|_| HttpError::RuntimeError)?;
    let mut converted = http::Request::new(body);
    *converted.method_mut() = method;
    *converted.uri_mut() = uri;
    *converted.headers_mut() = message::header_map(request.headers).map_err(|_| HttpError::RequestError)?;
    Ok(converted)
}

fn to_spin_error(error: Error) -> HttpError {
    match error {
        Error::HttpRequestDenied | Error::DestinationIpProhibited => HttpError::DestinationNotAllowed,
        Error::HttpRequestUriInvalid => HttpError::InvalidUrl,
        Error::ConnectionLimitReached => HttpError::TooManyRequests,
        _ => HttpError::RuntimeError,
    }
}
