//! An HTTP component for tests and benchmarks of the cluster's key-value store. The request path selects an operation;
//! see `run`. An error from the store becomes a 500 with its message.

use std::{error::Error, io::Write};

use wasi::keyvalue::{
    atomics::{self, Cas, CasError},
    batch,
    store::{self, Bucket},
};
use wasip2::{
    http::types::{Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam},
    random::insecure::get_insecure_random_u64,
};

wit_bindgen::generate!({ path: "world.wit", generate_all });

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

fn run(segments: &[&str]) -> Result<String, Box<dyn Error>> {
    let bucket = store::open("default")?;
    let text =
        |value: Option<Vec<u8>>| value.map_or("missing".to_owned(), |value| String::from_utf8_lossy(&value).into());
    let mut lines = Vec::new();
    match *segments {
        [] => {}
        ["get", key] => lines.push(text(bucket.get(key)?)),
        ["exists", key] => lines.push(bucket.exists(key)?.to_string()),
        ["set", key, value] => bucket.set(key, value.as_bytes())?,
        ["delete", key] => bucket.delete(key)?,
        ["keys"] => lines = keys(&bucket)?,
        ["increment", key, times] => {
            for _ in 0..times.parse()? {
                lines.push(atomics::increment(&bucket, key, 1)?.to_string());
            }
        }
        ["swap", key] => lines.push(increment_by_swap(&bucket, key)?.to_string()),
        ["set-many", count, value] => {
            let entries: Vec<_> = numbered(count)?.into_iter().map(|key| (key, value.into())).collect();
            batch::set_many(&bucket, &entries)?;
        }
        ["set-range", first, end] => {
            let entry = |number: u32| (format!("key-{number}"), b"value".to_vec());
            batch::set_many(&bucket, &Vec::from_iter((first.parse()?..end.parse()?).map(entry)))?;
        }
        ["get-many", count] => {
            lines.extend(batch::get_many(&bucket, &numbered(count)?)?.into_iter().map(|(_, value)| text(value)));
        }
        ["delete-many", count] => batch::delete_many(&bucket, &numbered(count)?)?,
        // Sets random keys among 500 to values of the given size.
        ["flood", bytes, times] => {
            let value = vec![b'x'; bytes.parse()?];
            for _ in 0..times.parse()? {
                bucket.set(&(get_insecure_random_u64() % 500).to_string(), &value)?;
            }
        }
        _ => return Err("unknown path".into()),
    }
    Ok(lines.join("\n"))
}

fn numbered(count: &str) -> Result<Vec<String>, Box<dyn Error>> {
    Ok((0..count.parse()?).map(|number: u32| format!("key-{number}")).collect())
}

fn keys(bucket: &Bucket) -> Result<Vec<String>, store::Error> {
    let mut keys = Vec::new();
    let mut cursor = None;
    loop {
        let page = bucket.list_keys(cursor.as_deref())?;
        keys.extend(page.keys);
        cursor = page.cursor;
        if cursor.is_none() {
            return Ok(keys);
        }
    }
}

/// Increments a counter with a compare-and-swap loop, and returns the sum.
fn increment_by_swap(bucket: &Bucket, key: &str) -> Result<u64, Box<dyn Error>> {
    let mut cas = Cas::new(bucket, key)?;
    loop {
        let sum = String::from_utf8(cas.current()?.unwrap_or(b"0".into()))?.parse::<u64>()? + 1;
        match atomics::swap(cas, sum.to_string().as_bytes()) {
            Ok(()) => return Ok(sum),
            Err(CasError::CasFailed(current)) => cas = current,
            Err(CasError::StoreError(error)) => return Err(error.into()),
        }
    }
}
