//! An HTTP component without file access. `/events` is an endless event stream, `/ticks` is the same without a content type, and
//! any other path returns the request's URL.

use std::{io::Write, thread, time::Duration};

use wasip2::http::types::{Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam, Scheme};

const EVENT_INTERVAL: Duration = Duration::from_secs(5);

struct Probe;

wasip2::http::proxy::export!(Probe);

impl wasip2::exports::http::incoming_handler::Guest for Probe {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let path = request.path_with_query().unwrap_or_default();
        let scheme = if matches!(request.scheme(), Some(Scheme::Https)) { "https" } else { "http" };
        let url = format!("{scheme}://{}{path}", request.authority().unwrap_or_default());

        let headers = Fields::new();
        let _ = match path.as_str() {
            "/events" => headers.append("content-type", b"text/event-stream"),
            "/ticks" => Ok(()),
            _ => headers.append("content-length", url.len().to_string().as_bytes()),
        };
        let response = OutgoingResponse::new(headers);
        let body = response.body().expect("the first call returns the body");
        ResponseOutparam::set(out, Ok(response));

        let mut stream = body.write().expect("the first call returns the stream");
        if matches!(path.as_str(), "/events" | "/ticks") {
            while stream.blocking_write_and_flush(b"data: tick\n\n").is_ok() {
                thread::sleep(EVENT_INTERVAL);
            }
        } else {
            let _ = stream.write_all(url.as_bytes());
        }
        drop(stream);
        let _ = OutgoingBody::finish(body, None);
    }
}
