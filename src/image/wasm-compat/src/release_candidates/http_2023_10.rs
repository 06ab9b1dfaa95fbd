//! `wasi:http` of October 2023.
//!
//! Its constructors take what later became setters, and cannot fail. Headers were always mutable and none was forbidden, so a
//! forbidden one is dropped, as when a guest copies `Host` from its request, and only an invalid one traps.

use std::time::Duration;

use wasmtime::{
    StoreContextMut,
    component::{ComponentType, Lift, LinkerInstance, Lower, Resource},
    ensure,
};
use wasmtime_wasi_http::{
    FieldMap, RequestOptions, WasiHttp,
    p2::{
        HeaderResult,
        bindings::http::types::{
            self, ErrorCode, HeaderError, HostFields, HostFutureIncomingResponse, HostIncomingRequest,
            HostIncomingResponse, HostOutgoingBody, HostOutgoingRequest, HostOutgoingResponse, HostResponseOutparam,
            Method, OutgoingRequest, OutgoingResponse, ResponseOutparam, Scheme,
        },
    },
};

use super::{borrow, function, http_2023_11::take_trailers, split_trap};
use crate::CompatView;

type Fields = Resource<FieldMap>;

#[derive(Debug, ComponentType, Lift, Lower)]
#[component(variant)]
enum Error {
    #[component(name = "invalid-url")]
    InvalidUrl(String),
    #[component(name = "timeout-error")]
    Timeout(String),
    #[component(name = "protocol-error")]
    Protocol(String),
    #[component(name = "unexpected-error")]
    Unexpected(String),
}

/// `request-options`, in milliseconds.
#[derive(Default, ComponentType, Lift)]
#[component(record)]
struct Timeouts {
    #[component(name = "connect-timeout-ms")]
    connect: Option<u32>,
    #[component(name = "first-byte-timeout-ms")]
    first_byte: Option<u32>,
    #[component(name = "between-bytes-timeout-ms")]
    between_bytes: Option<u32>,
}

impl From<ErrorCode> for Error {
    fn from(code: ErrorCode) -> Self {
        let message = code.to_string();
        match code {
            ErrorCode::HttpRequestUriInvalid | ErrorCode::HttpRequestUriTooLong => Self::InvalidUrl(message),
            ErrorCode::DnsTimeout
            | ErrorCode::ConnectionTimeout
            | ErrorCode::ConnectionReadTimeout
            | ErrorCode::ConnectionWriteTimeout
            | ErrorCode::HttpResponseTimeout => Self::Timeout(message),
            ErrorCode::HttpProtocolError | ErrorCode::TlsProtocolError => Self::Protocol(message),
            _ => Self::Unexpected(message),
        }
    }
}

pub(super) fn define_client<T: CompatView>(handler: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    function(handler, "handle", |state, (request, timeouts): (Resource<OutgoingRequest>, Option<Timeouts>)| {
        let timeouts = timeouts.unwrap_or_default();
        let duration = |milliseconds: u32| Duration::from_millis(milliseconds.into());
        let options = state.http().table.push(RequestOptions {
            connect_timeout: timeouts.connect.map(duration),
            first_byte_timeout: timeouts.first_byte.map(duration),
            between_bytes_timeout: timeouts.between_bytes.map(duration),
        })?;

        split_trap(state.send_request(request, Some(options)), |error| error.downcast().map(Error::from))
    })
}

pub(super) fn define_types<T: CompatView>(instance: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    types::add_to_linker_instance::<T, WasiHttp>(instance, &types::LinkOptions::default(), T::http)?;
    define_fields(instance)?;
    define_incoming(instance)?;
    define_outgoing(instance)
}

fn define_fields<T: CompatView>(types: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    function(types, "[constructor]fields", |state, (entries,): (Vec<(String, Vec<u8>)>,)| {
        let fields = HostFields::new(&mut state.http())?;
        for (name, value) in entries {
            append(state, borrow(&fields), name, value)?;
        }
        Ok(fields)
    })?;
    types.func_wrap("[method]fields.append", |mut store: StoreContextMut<'_, T>, (fields, name, value)| {
        append(store.data_mut(), fields, name, value)
    })?;
    types.func_wrap("[method]fields.set", |mut store: StoreContextMut<'_, T>, (fields, name, values)| {
        unless_forbidden(HostFields::set(&mut store.data_mut().http(), fields, name, values))
    })?;
    types.func_wrap("[method]fields.delete", |mut store: StoreContextMut<'_, T>, (fields, name)| {
        unless_forbidden(store.data_mut().http().delete(fields, name))
    })
}

fn define_incoming<T: CompatView>(types: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    function(types, "[method]incoming-request.headers", |state, (request,)| {
        let headers = HostIncomingRequest::headers(&mut state.http(), request)?;
        into_mutable(state, headers)
    })?;
    function(types, "[method]incoming-response.headers", |state, (response,)| {
        let headers = HostIncomingResponse::headers(&mut state.http(), response)?;
        into_mutable(state, headers)
    })?;
    function(types, "[method]future-incoming-response.get", |state, (future,)| {
        let polled = HostFutureIncomingResponse::get(&mut state.http(), future)?;
        Ok(polled.map(|taken| taken.map(|response| response.map_err(Error::from))))
    })?;
    function(types, "[method]future-trailers.get", |state, (future,)| {
        Ok(match take_trailers(state, future)? {
            None => None,
            Some(Ok(Some(trailers))) => Some(Ok(trailers)),
            Some(Ok(None)) => Some(Ok(HostFields::new(&mut state.http())?)),
            Some(Err(code)) => Some(Err(Error::from(code))),
        })
    })
}

fn define_outgoing<T: CompatView>(types: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    type RequestParams = (Method, Option<String>, Option<Scheme>, Option<String>, Fields);
    function(
        types,
        "[constructor]outgoing-request",
        |state, (method, target, scheme, authority, headers): RequestParams| {
            let http = &mut state.http();
            let headers = HostFields::clone(http, headers)?;
            let request = HostOutgoingRequest::new(http, headers)?;

            // Sending validates these, and can return an error.
            let parts = http.table.get_mut(&request)?;
            parts.method = method;
            parts.path_with_query = target;
            parts.scheme = scheme;
            parts.authority = authority;
            Ok(request)
        },
    )?;
    function(types, "[constructor]outgoing-response", |state, (status, headers): (u16, Fields)| {
        let http = &mut state.http();
        let headers = HostFields::clone(http, headers)?;
        let response = HostOutgoingResponse::new(http, headers)?;
        ensure!(http.set_status_code(borrow(&response), status)?.is_ok(), "invalid status code {status}");
        Ok(response)
    })?;

    function(types, "[method]outgoing-request.write", |state, (request,)| {
        HostOutgoingRequest::body(&mut state.http(), request)
    })?;
    function(types, "[method]outgoing-response.write", |state, (response,)| {
        HostOutgoingResponse::body(&mut state.http(), response)
    })?;
    types.func_wrap("[static]outgoing-body.finish", |mut store: StoreContextMut<'_, T>, (body, trailers)| {
        // A body that contradicts its `Content-Length` is aborted, which its receiver sees.
        let finished = HostOutgoingBody::finish(&mut store.data_mut().http(), body, trailers);
        split_trap(finished, |error| error.downcast()).map(drop)
    })?;

    type SetParams = (Resource<ResponseOutparam>, Result<Resource<OutgoingResponse>, Error>);
    types.func_wrap(
        "[static]response-outparam.set",
        |mut store: StoreContextMut<'_, T>, (outparam, response): SetParams| {
            let response = response.map_err(|error| ErrorCode::InternalError(Some(format!("{error:?}"))));
            HostResponseOutparam::set(&mut store.data_mut().http(), outparam, response)
        },
    )
}

/// The last `Content-Length` wins, because 0.2.0 rejects a second one.
fn append<T: CompatView>(state: &mut T, fields: Fields, name: String, value: Vec<u8>) -> wasmtime::Result<()> {
    unless_forbidden(match name.eq_ignore_ascii_case("content-length") {
        true => HostFields::set(&mut state.http(), fields, name, vec![value]),
        false => state.http().append(fields, name, value),
    })
}

fn unless_forbidden(result: HeaderResult<()>) -> wasmtime::Result<()> {
    match split_trap(result, |error| error.downcast())? {
        Ok(()) | Err(HeaderError::Forbidden) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn into_mutable<T: CompatView>(state: &mut T, fields: Fields) -> wasmtime::Result<Fields> {
    let copy = HostFields::clone(&mut state.http(), borrow(&fields))?;
    HostFields::drop(&mut state.http(), fields)?;
    Ok(copy)
}
