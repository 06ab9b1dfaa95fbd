//! Objects in one container of `wasi:blobstore`.

use std::io::Write;

use self::wasi::blobstore::{
    blobstore,
    types::{IncomingValue, OutgoingValue},
};
use crate::Result;

wit_bindgen::generate!({
    path: "../../../src/wasm/wasm-capabilities/wit/blobstore",
    inline: "package probe:blobs; world probe { import wasi:blobstore/blobstore@0.2.0-draft; }",
    world: "probe:blobs/probe",
    with: { "wasi:io/streams@0.2.2": wasip2::io::streams },
    generate_all,
});

const CONTAINER: &str = "writes";
/// More than the test writes.
const OBJECTS_MAX: u64 = 1000;

pub fn write(name: &str, value: &str) -> Result<()> {
    let container = blobstore::create_container(CONTAINER)?;
    let object = OutgoingValue::new_outgoing_value();
    let mut body = object.outgoing_value_write_body().map_err(|()| "the body is taken")?;
    container.write_data(name, &object)?;

    body.write_all(value.as_bytes())?;
    drop(body);
    Ok(OutgoingValue::finish(object)?)
}

pub fn dump() -> Result<Vec<String>> {
    if !blobstore::container_exists(CONTAINER)? {
        return Ok(Vec::new());
    }

    let container = blobstore::get_container(CONTAINER)?;
    let (names, _) = container.list_objects()?.read_stream_object_names(OBJECTS_MAX)?;
    let mut lines = Vec::new();
    for name in names {
        let value = IncomingValue::incoming_value_consume_sync(container.get_data(&name, 0, u64::MAX)?)?;
        lines.push(format!("blobs/{name}={}", String::from_utf8(value)?));
    }
    Ok(lines)
}
