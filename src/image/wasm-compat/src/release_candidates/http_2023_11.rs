//! `wasi:http` of November 2023, which differs from 0.2.0 in its timeouts and trailers.

use wasmtime::{
    component::{LinkerInstance, Resource},
    format_err,
};
use wasmtime_wasi_http::{
    FieldMap, WasiHttp,
    p2::bindings::http::types::{self, ErrorCode, FutureTrailers, HostFutureTrailers, HostRequestOptions},
};

use super::function;
use crate::CompatView;

type Trailers = Result<Option<Resource<FieldMap>>, ErrorCode>;

pub(super) fn define_types<T: CompatView>(instance: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    types::add_to_linker_instance::<T, WasiHttp>(instance, &types::LinkOptions::default(), T::http)?;
    function(instance, "[method]future-trailers.get", |state, (future,)| take_trailers(state, future))?;

    // Despite their names, these have the type `duration`, which is in nanoseconds.
    macro_rules! timeout {
        ($name:literal, $get:ident, $set:ident) => {
            let name = concat!("[method]request-options.", $name);
            function(instance, name, |state, (options,)| state.http().$get(options))?;
            let name = concat!("[method]request-options.set-", $name);
            function(instance, name, |state, (options, value)| state.http().$set(options, value))?;
        };
    }
    timeout!("connect-timeout-ms", connect_timeout, set_connect_timeout);
    timeout!("first-byte-timeout-ms", first_byte_timeout, set_first_byte_timeout);
    timeout!("between-bytes-timeout-ms", between_bytes_timeout, set_between_bytes_timeout);
    Ok(())
}

/// Returns `None` until the body has ended.
pub(super) fn take_trailers<T: CompatView>(
    state: &mut T,
    future: Resource<FutureTrailers>,
) -> wasmtime::Result<Option<Trailers>> {
    let trailers = HostFutureTrailers::get(&mut state.http(), future)?;
    trailers.transpose().map_err(|()| format_err!("the trailers have already been taken"))
}
