//! An HTTP component that counts the visits to each path in the key-value store, which all replicas share.

use std::io::Write;

use wasi::keyvalue::{atomics, store};
use wasip2::http::types::{Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam};

wit_bindgen::generate!({ generate_all });

struct Counter;

wasip2::http::proxy::export!(Counter);

impl wasip2::exports::http::incoming_handler::Guest for Counter {
    fn handle(request: IncomingRequest, response: ResponseOutparam) {
        let path = request.path_with_query().unwrap_or_default();
        if path == "/healthz" {
            return respond(response, 200, "ok\n");
        }

        let pod = std::env::var("POD_NAME").unwrap_or_default();
        match count_visit(&path) {
            Ok(visits) => respond(response, 200, &format!("visit {visits} to {path}, served by {pod}\n")),
            Err(error) => respond(response, 500, &format!("failed to count the visit: {error}\n")),
        }
    }
}

fn count_visit(path: &str) -> Result<i64, store::Error> {
    let bucket = store::open("default")?;
    atomics::increment(&bucket, &format!("visits:{path}"), 1)
}

/// Sends a plain-text response. Write errors are ignored, because they mean that the client disconnected.
fn respond(out: ResponseOutparam, status: u16, text: &str) {
    let headers = Fields::new();
    let _ = headers.set("content-type", &[b"text/plain; charset=utf-8".to_vec()]);
    let response = OutgoingResponse::new(headers);
    let _ = response.set_status_code(status);
    let Ok(body) = response.body() else { return };

    ResponseOutparam::set(out, Ok(response));
    if let Ok(mut stream) = body.write() {
        let _ = stream.write_all(text.as_bytes());
        let _ = stream.flush();
    }
    let _ = OutgoingBody::finish(body, None);
}
