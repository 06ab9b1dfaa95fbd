//! Accepts a repeated `Content-Length` header with the same value, as RFC 9110, section 8.6 allows.
//!
//! wasmtime rejects it, and wstd then traps on any response that already has the header, such as a proxied one.

use http::header::CONTENT_LENGTH;
use wasmtime::{
    StoreContextMut,
    component::{Linker, Resource},
};
use wasmtime_wasi_http::{
    FieldMap, WasiHttpView,
    p2::bindings::http::types::{HeaderError, HostFields},
};

use crate::instance::InstanceState;

/// Shadows `fields.append` of WASI 0.2, which must be in `linker` already.
pub(crate) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    linker.allow_shadowing(true);
    linker.instance("wasi:http/types@0.2.12")?.func_wrap("[method]fields.append", append)
}

fn append(
    mut store: StoreContextMut<'_, InstanceState>,
    (fields, name, value): (Resource<FieldMap>, String, Vec<u8>),
) -> wasmtime::Result<(Result<(), HeaderError>,)> {
    let mut http = store.data_mut().http();
    let is_repeat = name.eq_ignore_ascii_case(CONTENT_LENGTH.as_str())
        && http.table.get(&fields)?.get(CONTENT_LENGTH).is_some_and(|length| length.as_bytes() == value);

    // `set` still rejects immutable fields.
    let result = if is_repeat { http.set(fields, name, vec![value]) } else { http.append(fields, name, value) };
    Ok((match result {
        Ok(()) => Ok(()),
        Err(error) => Err(error.downcast()?),
    },))
}
