//! Shadows the `wasi:http` functions where wasmtime is stricter than real guests expect, and a timer that is costly in a request.

use http::{header::CONTENT_LENGTH, uri::Authority};
use wasmtime::{
    StoreContextMut,
    component::{Accessor, Linker, Resource},
};
use wasmtime_wasi::{
    clocks::WasiClocksView,
    p2::{DynPollable, Pollable, bindings::clocks::monotonic_clock::Host as _, subscribe},
};
use wasmtime_wasi_http::{
    FieldMap, RequestOptions, WasiHttp, WasiHttpView,
    p2::{
        HttpResult,
        bindings::http::{
            outgoing_handler,
            types::{self as p2, HostFields},
        },
        types::{HostFutureIncomingResponse, HostOutgoingRequest},
    },
    p3::{
        self,
        bindings::http::{client, types::ErrorCode},
    },
};

use super::spin::SELF_HOST;
use crate::instance::InstanceState;

type Store<'a> = StoreContextMut<'a, InstanceState>;
/// The result of a host function: a trap, or the guest's one return value.
type HostResult<T, E> = wasmtime::Result<(Result<T, E>,)>;

/// `wasi:http` and `wasi:clocks` must be in `linker` already.
pub(crate) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    linker.instance("wasi:clocks/monotonic-clock@0.2.12")?.func_wrap("subscribe-instant", subscribe_instant)?;
    linker.instance("wasi:http/types@0.2.12")?.func_wrap("[method]fields.append", append)?;
    linker.instance("wasi:http/outgoing-handler@0.2.12")?.func_wrap(
        "handle",
        |mut store: Store<'_>, (request, options)| {
            host_result(send_p2(store.data_mut(), request, options), |error| error.downcast())
        },
    )?;
    linker
        .instance("wasi:http/client@0.3.0")?
        .func_wrap_concurrent("send", |accessor, (request,)| Box::pin(send_p3(accessor, request)))
}

/// wasmtime yields in the poll of an expired deadline, so that a guest's busy loop does not starve I/O. JavaScript's event loop polls
/// one in every request, which would then need a task. So the first one of a request does not yield.
fn subscribe_instant(mut store: Store<'_>, (deadline,): (u64,)) -> wasmtime::Result<(Resource<DynPollable>,)> {
    let state = store.data_mut();
    if !state.http_hooks.may_skip_yield || deadline > state.clocks().now()? {
        return Ok((state.clocks().subscribe_instant(deadline)?,));
    }

    state.http_hooks.may_skip_yield = false;
    let expired = state.table.push(Expired)?;
    Ok((subscribe(&mut state.table, expired)?,))
}

struct Expired;

#[async_trait::async_trait]
impl Pollable for Expired {
    async fn ready(&mut self) {}
}

/// Accepts a repeated `Content-Length` with the same value, as RFC 9110, section 8.6 allows. wstd appends the header to every
/// response, and traps if that fails.
fn append(
    mut store: Store<'_>,
    (fields, name, value): (Resource<FieldMap>, String, Vec<u8>),
) -> HostResult<(), p2::HeaderError> {
    let mut http = store.data_mut().http();
    let is_repeat = name.eq_ignore_ascii_case(CONTENT_LENGTH.as_str())
        && http.table.get(&fields)?.get(CONTENT_LENGTH).is_some_and(|length| length.as_bytes() == value);

    // `set` still rejects immutable fields.
    let result = if is_repeat { http.set(fields, name, vec![value]) } else { http.append(fields, name, value) };
    host_result(result, |error| error.downcast())
}

/// Lets a Spin component send a request with a relative URL to its own application.
pub(crate) fn send_p2(
    state: &mut InstanceState,
    request: Resource<HostOutgoingRequest>,
    options: Option<Resource<RequestOptions>>,
) -> HttpResult<Resource<HostFutureIncomingResponse>> {
    let outgoing = state.table.get_mut(&request)?;
    if state.http_hooks.is_spin() && outgoing.authority.as_ref().is_none_or(String::is_empty) {
        outgoing.authority = Some(SELF_HOST.to_owned());
    }

    outgoing_handler::Host::handle(&mut state.http(), request, options)
}

/// See [`send_p2`].
async fn send_p3(
    accessor: &Accessor<InstanceState>,
    request: Resource<p3::Request>,
) -> HostResult<Resource<p3::Response>, ErrorCode> {
    accessor.with(|mut store| {
        let state = store.get();
        if state.http_hooks.is_spin() {
            state.table.get_mut(&request)?.authority.get_or_insert(Authority::from_static(SELF_HOST));
        }
        wasmtime::error::Ok(())
    })?;

    let http = accessor.with_getter::<WasiHttp>(|state| state.http());
    host_result(<WasiHttp as client::HostWithStore<InstanceState>>::send(&http, request).await, |error| {
        error.downcast()
    })
}

fn host_result<T, E, C>(result: Result<T, E>, error_code: impl FnOnce(E) -> wasmtime::Result<C>) -> HostResult<T, C> {
    match result {
        Ok(value) => Ok((Ok(value),)),
        Err(error) => Ok((Err(error_code(error)?),)),
    }
}
