//! `fermyon:spin/inbound-http`.

use http::StatusCode;
use wasm_binary::INBOUND_HTTP;
use wasmtime::{
    AsContextMut,
    component::{Accessor, Instance, TypedFunc},
    ensure, format_err,
};
use wasmtime_wasi_http::WasiBody;

use super::message::{self, BodyError, METHODS, Request, Response};
use crate::CompatView;

/// The HTTP handler of an instance of a Spin 1 component.
pub struct InboundHttp(TypedFunc<(Request,), (Response,)>);

impl InboundHttp {
    /// Looks up the handler.
    ///
    /// # Errors
    /// Fails if it is missing or has the wrong type.
    pub fn new(mut store: impl AsContextMut, instance: &Instance) -> wasmtime::Result<Self> {
        let interface = instance.get_export_index(&mut store, None, INBOUND_HTTP);
        let function = instance.get_export_index(&mut store, interface.as_ref(), "handle-request");
        let function = function.ok_or_else(|| format_err!("{INBOUND_HTTP} has no handle-request"))?;
        instance.get_typed_func(store, function).map(Self)
    }

    /// Reads the whole request and calls the handler. A request that the ABI cannot represent gets a 4xx response.
    ///
    /// # Errors
    /// Fails if the guest traps or its response is not valid HTTP.
    pub async fn handle<T: CompatView>(
        &self,
        accessor: &Accessor<T>,
        request: http::Request<WasiBody>,
    ) -> wasmtime::Result<http::Response<WasiBody>> {
        let (head, body) = request.into_parts();
        let reject = |status: StatusCode| Ok(http::Response::builder().status(status).body(WasiBody::default())?);
        let Some((method, _)) = METHODS.into_iter().find(|(_, method)| *method == head.method) else {
            return reject(StatusCode::METHOD_NOT_ALLOWED);
        };

        let mut charge = accessor.with(|mut store| store.get().memory_charge())?;
        let body = match message::read_body(body, &mut *charge).await {
            Ok(body) => Some(body),
            Err(BodyError::TooLarge) => return reject(StatusCode::PAYLOAD_TOO_LARGE),
            Err(BodyError::Read(_)) => return reject(StatusCode::BAD_REQUEST),
        };

        let uri = head.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
        let mut headers = message::header_list(&head.headers);
        // HTTP/2 has the authority instead.
        if let Some(authority) = head.uri.authority().filter(|_| !head.headers.contains_key(http::header::HOST)) {
            headers.push(("host".to_owned(), authority.to_string()));
        }
        let request = Request { method, uri, headers, params: Vec::new(), body };
        let (Response { status, headers, body },) = self.0.call_concurrent(accessor, (request,)).await?;

        ensure!((200..=999).contains(&status), "the guest responded with the invalid status {status}");
        let body = message::charged_body(body.unwrap_or_default(), charge)?;
        let mut response = http::Response::builder().status(status).body(body)?;
        *response.headers_mut() = message::header_map(headers.unwrap_or_default())?;
        Ok(response)
    }
}
