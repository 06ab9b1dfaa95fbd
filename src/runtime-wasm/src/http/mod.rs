//! Serves HTTP components and Spin applications.
//!
//! ```text
//!   server ──► connection ──► (spin: routing) ──► handler: queueing, retries ──► worker: one instance ──► call
//! ```
//!
//! An idle container holds no instance. By default each request gets a new one, which takes tens of microseconds.
//!
//! The unit of failure is the request. A trap, an `exit`, a timeout or running out of memory discards one instance and fails
//! its request; otherwise any client could put the Pod into `CrashLoopBackOff`. The container exits only if a component has
//! never been instantiated successfully.

mod call;
mod connection;
mod context;
mod failures;
mod handler;
mod hooks;
mod latency;
mod lease;
mod probe;
mod replay;
mod reuse;
mod server;
mod shims;
mod spin;
mod wagi;
mod worker;

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Full};
use wasmtime_wasi_http::{
    WasiBody,
    handler::{Request, Response},
};

pub use self::{failures::FailureReason, latency::LatencyBucket, server::HttpStats};
pub(crate) use self::{hooks::HttpHooks, server::HttpServer, shims::add_to_linker, spin::Chain};

fn full_body(bytes: impl Into<Bytes>) -> WasiBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Builds a response of the host itself.
fn text_response(status: StatusCode, text: &'static str) -> Response {
    let mut response = Response::new(full_body(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
