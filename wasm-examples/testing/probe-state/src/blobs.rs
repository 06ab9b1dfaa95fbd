//! Numbered objects in `wasi:blobstore`. The number determines the content.

use std::io::{Read, Write};

use self::wasi::blobstore::{
    blobstore,
    types::{IncomingValue, OutgoingValue},
};
use crate::{Result, payload};

wit_bindgen::generate!({
    path: "../../../src/wasm/wasm-capabilities/wit/blobstore",
    inline: "package probe:blobs; world probe { import wasi:blobstore/blobstore@0.2.0-draft; }",
    world: "probe:blobs/probe",
    with: { "wasi:io/streams@0.2.2": wasip2::io::streams },
    generate_all,
});

/// Writes `count` objects into a container that is named after their size.
pub fn put(count: u32, bytes: usize) -> Result<()> {
    let container = blobstore::create_container(&bytes.to_string())?;
    for number in 0..count {
        let object = OutgoingValue::new_outgoing_value();
        let mut body = object.outgoing_value_write_body().map_err(|()| "the body is taken")?;
        container.write_data(&number.to_string(), &object)?;

        body.write_all(&payload(number, bytes))?;
        drop(body);
        OutgoingValue::finish(object)?;
    }
    Ok(())
}

/// Reads and checks the objects of [`put`].
pub fn get(count: u32, bytes: usize) -> Result<()> {
    let container = blobstore::get_container(&bytes.to_string())?;
    for number in 0..count {
        let object = container.get_data(&number.to_string(), 0, u64::MAX)?;
        let mut content = Vec::with_capacity(bytes);
        IncomingValue::incoming_value_consume_async(object)?.read_to_end(&mut content)?;
        if content != payload(number, bytes) {
            return Err(format!("object {number} has a wrong content").into());
        }
    }
    Ok(())
}
