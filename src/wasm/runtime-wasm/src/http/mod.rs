//! The HTTP trigger, which serves HTTP components and Spin applications.
//!
//! ```text
//!   server ──► connection ──► (spin: routing) ──► handler: queueing, retries ──► worker: one instance ──► call
//! ```
//!
//! Requests for an image's static files end in `assets`, before any routing. `live` holds WebSockets and streams without an instance.
//!
//! By default an idle container holds no instance, and each request gets a new one, which takes tens of microseconds.
//!
//! [`crate::trigger::invocation`] has the limits and the failure handling, which other triggers share.

mod assets;
#[cfg(test)]
mod budget_tests;
mod buffered;
mod call;
mod client_timeouts;
mod connection;
mod connection_memory;
mod container;
mod exchange;
mod forwarded;
mod handler;
mod hooks;
mod lease;
pub(crate) mod listener;
pub(crate) mod live;
mod offers;
mod probe;
mod read_ahead;
mod replay;
mod server;
mod shims;
mod spans;
mod spin;
mod streams;
mod wagi;
mod worker;

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Full};
use wasmtime_wasi_http::{
    WasiBody,
    handler::{Request, Response},
};

pub(crate) use self::{
    assets::{SiteCache, binding::AssetsBinding},
    call::Export,
    hooks::HttpHooks,
    server::HttpServer,
    shims::{add_to_linker, send_p2},
    spin::Chain,
};
use crate::trigger::invocation::FailureReason;

pub(crate) fn full_body(bytes: impl Into<Bytes>) -> WasiBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Builds a response of the host itself.
fn text_response(status: StatusCode, text: impl Into<Bytes>) -> Response {
    let mut response = Response::new(full_body(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Builds the response to a failed request. The cause is only in the log, since it may reveal the guest's internals.
/// It has `reason` as an extension, which distinguishes it from a 5xx response of the guest.
fn failure_response(reason: FailureReason) -> Response {
    let mut response = match reason {
        FailureReason::Timeout => text_response(StatusCode::GATEWAY_TIMEOUT, "the request timed out\n"),
        FailureReason::Overloaded => {
            let mut response = text_response(StatusCode::SERVICE_UNAVAILABLE, "too many requests are waiting\n");
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            response
        }
        _ => text_response(StatusCode::INTERNAL_SERVER_ERROR, "the guest failed to handle the request\n"),
    };
    response.extensions_mut().insert(reason);
    response
}
