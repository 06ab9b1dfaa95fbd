use std::io::{Read, Write};

use self::wasi::blobstore::{
    blobstore,
    container::Container,
    types::{IncomingValue, ObjectId, OutgoingValue},
};

wit_bindgen::generate!({
    path: "../../../src/wasm/wasm-capabilities/wit/blobstore",
    inline: "package probe:blobs; world probe { import wasi:blobstore/blobstore@0.2.0-draft; }",
    world: "probe:blobs/probe",
    with: { "wasi:io/streams@0.2.2": wasip2::io::streams },
    generate_all,
});

/// Calls every function, and leaves only the object `kept/dir/note`.
pub fn check() {
    assert!(!blobstore::container_exists("work").unwrap() && blobstore::get_container("work").is_err());
    blobstore::create_container("kept").unwrap();
    blobstore::create_container("work").unwrap();
    let work = blobstore::get_container("work").unwrap();
    assert_eq!((work.name().unwrap(), work.info().unwrap().name), ("work".into(), "work".into()));

    let large: Vec<u8> = (0..200_000_u32).map(|index| (index % 251) as u8).collect();
    put(&work, "large", &large);
    assert_eq!(work.object_info("large").unwrap().size, 200_000);
    let mut read = Vec::new();
    let value = work.get_data("large", 0, u64::MAX).unwrap();
    IncomingValue::incoming_value_consume_async(value).unwrap().read_to_end(&mut read).unwrap();
    assert!(read == large);

    put(&work, "note", b"hello");
    let value = work.get_data("note", 1, 3).unwrap();
    assert_eq!(value.size(), 3);
    assert_eq!(IncomingValue::incoming_value_consume_sync(value).unwrap(), b"ell");

    let id = |container: &str, object: &str| ObjectId { container: container.into(), object: object.into() };
    for copy in ["a", "b", "c"] {
        blobstore::copy_object(&id("work", "note"), &id("work", copy)).unwrap();
    }
    blobstore::move_object(&id("work", "c"), &id("kept", "dir/note")).unwrap();
    let names = work.list_objects().unwrap();
    assert_eq!(names.skip_stream_object_names(1).unwrap(), (1, false));
    assert_eq!(names.read_stream_object_names(10).unwrap(), (vec!["b".into(), "large".into(), "note".into()], true));

    work.delete_object("a").unwrap();
    work.delete_objects(&["b".into(), "missing".into()]).unwrap();
    assert_eq!(["a", "b", "note"].map(|name| work.has_object(name).unwrap()), [false, false, true]);
    work.clear().unwrap();
    assert!(!work.has_object("note").unwrap());
    put(&work, "last", b"");
    blobstore::delete_container("work").unwrap();
    assert!(!blobstore::container_exists("work").unwrap());
    println!("ok");
}

fn put(container: &Container, name: &str, content: &[u8]) {
    let value = OutgoingValue::new_outgoing_value();
    let mut body = value.outgoing_value_write_body().unwrap();
    container.write_data(name, &value).unwrap();
    body.write_all(content).unwrap();
    drop(body);
    OutgoingValue::finish(value).unwrap();
}
