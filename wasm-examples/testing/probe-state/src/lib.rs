//! The HTTP component of `bench state`. The request path selects an operation on SQLite, PostgreSQL, the key-value
//! store or the blobstore; see `run`.
//!
//! Every stored value is derived from a number, so reads check what they return. An error or a wrong value becomes a 500.

mod blobs;
mod keyvalue;
mod postgres;
mod sqlite;

use std::{error::Error, io::Write, num::NonZeroU32};

use wasip2::{
    http::types::{Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam},
    random::insecure::get_insecure_random_u64,
};

use self::sqlite::Table;

wit_bindgen::generate!({
    path: ["../probe-keyvalue/world.wit", "../../../src/wasm/wasm-capabilities/wit/sqlite"],
    inline: "
        package probe:state;
        world probe {
            import wasi:keyvalue/batch@0.2.0-draft2;
            import fermyon:spin/sqlite@2.0.0;
        }",
    world: "probe:state/probe",
    generate_all,
});

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The size of a row's payload. Four rows fill a page of 4 KiB.
const PAYLOAD_BYTES: usize = 1000;

struct Probe;

wasip2::http::proxy::export!(Probe);

impl wasip2::exports::http::incoming_handler::Guest for Probe {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let path = request.path_with_query().unwrap_or_default();
        let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        let (status, text) = run(&segments).map_or_else(|error| (500, error.to_string()), |text| (200, text));

        let response = OutgoingResponse::new(Fields::new());
        let _ = response.set_status_code(status);
        let Ok(body) = response.body() else { return };
        ResponseOutparam::set(out, Ok(response));
        if let Ok(mut stream) = body.write() {
            let _ = stream.write_all(text.as_bytes()).and_then(|()| Write::flush(&mut stream));
        }
        let _ = OutgoingBody::finish(body, None);
    }
}

fn run(segments: &[&str]) -> Result<String> {
    match *segments {
        [] => {}
        ["create", "postgres"] => postgres::create()?,
        ["load", "postgres", first, count] => postgres::load(first.parse()?, count.parse()?)?,
        ["update", "postgres", rows, count] => postgres::update(rows.parse()?, count.parse()?)?,
        ["totals", "postgres"] => return postgres::totals(),
        ["create", database] => Table::open(database)?.create()?,
        ["add-tables", database, count] => Table::open(database)?.add_tables(count.parse()?)?,
        ["load", database, first, count] => Table::open(database)?.load(first.parse()?, count.parse()?)?,
        ["insert", database, first, count] => Table::open(database)?.insert(first.parse()?, count.parse()?)?,
        ["read", database, rows, count, form] => Table::open(database)?.read(rows.parse()?, count.parse()?, form)?,
        ["update", database, rows, count] => Table::open(database)?.update(rows.parse()?, count.parse()?)?,
        ["rewrite", database, rows, count] => Table::open(database)?.rewrite(rows.parse()?, count.parse()?)?,
        ["totals", database] => return Table::open(database)?.totals(),
        ["pragma", database, name] => return Table::open(database)?.pragma(name),
        ["set", first, count] => keyvalue::set(first.parse()?, count.parse()?)?,
        ["get", number, count] => keyvalue::get(number.parse()?, count.parse()?)?,
        ["set-many", first, count] => keyvalue::set_many(first.parse()?, count.parse()?)?,
        ["get-each", first, count] => keyvalue::get_each(first.parse()?, count.parse()?)?,
        ["check-sets", total] => keyvalue::check(total.parse()?)?,
        ["put-blobs", count, bytes] => blobs::put(count.parse()?, bytes.parse()?)?,
        ["get-blobs", count, bytes] => blobs::get(count.parse()?, bytes.parse()?)?,
        _ => return Err("unknown path".into()),
    }
    Ok(String::new())
}

fn random_id(rows: NonZeroU32) -> u32 {
    get_insecure_random_u64() as u32 % rows
}

/// Returns `len` bytes of SplitMix64 output. They are incompressible, so that a backend's compression does not affect the results.
fn payload(seed: u32, len: usize) -> Vec<u8> {
    let mut state = u64::from(seed);
    let mut bytes = vec![0; len.next_multiple_of(8)];
    for word in bytes.as_chunks_mut().0 {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        *word = (mixed ^ (mixed >> 31)).to_le_bytes();
    }
    bytes.truncate(len);
    bytes
}
