//! A WASI 0.3 HTTP component for tests of the runtime. The request path selects a behaviour; see `handle`.

use std::{
    hint::black_box,
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use wasip3::{
    clocks::monotonic_clock,
    http::types::{ErrorCode, Fields, Request, Response, Scheme},
    wit_bindgen::StreamReader,
    wit_future, wit_stream,
};

/// The number of requests that this instance has started.
static REQUESTS: AtomicU32 = AtomicU32::new(0);

struct Probe;

wasip3::http::service::export!(Probe);

impl wasip3::exports::http::handler::Guest for Probe {
    async fn handle(request: Request) -> Result<Response, ErrorCode> {
        REQUESTS.fetch_add(1, Ordering::Relaxed);
        let path = request.get_path_with_query().unwrap_or_default();
        let (action, number) = path[1..].split_once('/').unwrap_or((&path[1..], "0"));
        let number: u64 = number.parse().unwrap_or(0);

        Ok(match action {
            "" => text("probe\n"),
            "trap" => process::abort(),
            "error" => return Err(ErrorCode::ConfigurationError),
            "log" => {
                println!("logged");
                text("logged\n")
            }
            "sleep" => {
                monotonic_clock::wait_for(number * 1_000_000).await;
                text("slept\n")
            }
            "spin" => loop {
                black_box(());
            },
            "leak" => loop {
                black_box(vec![1_u8; 1 << 20]).leak();
            },
            // Responds once this instance has started that many requests, and has then called the host in `NOTIFY`, if any.
            "barrier" => {
                println!("waiting");
                while u64::from(REQUESTS.load(Ordering::Relaxed)) < number {
                    monotonic_clock::wait_for(1_000_000).await;
                }
                if let Ok(host) = std::env::var("NOTIFY") {
                    let (call, _) = Request::new(Fields::new(), None, wit_future::new(|| Ok(None)).1, None);
                    call.set_scheme(Some(&Scheme::Http)).and(call.set_authority(Some(&host))).expect("a valid host");
                    call.set_path_with_query(Some(&path)).expect("a valid path");
                    wasip3::http::client::send(call).await?;
                }
                text("together\n")
            }
            "scheme" => text(if matches!(request.get_scheme(), Some(Scheme::Https)) { "https" } else { "http" }),
            "count" => text(&format!("{}\n", REQUESTS.load(Ordering::Relaxed))),
            // Passes the stream on without reading it, so the host copies the body.
            "echo" => response(Request::consume_body(request, wit_future::new(|| Ok(())).1).0),
            "trap-in-body" => {
                let (mut writer, body) = wit_stream::new();
                let (trailers, pending_trailers) = wit_future::new(|| Ok(None));
                wasip3::spawn(async move {
                    writer.write_all("partial".into()).await;
                    black_box(&trailers);
                    process::abort()
                });
                Response::new(Fields::new(), Some(body), pending_trailers).0
            }
            _ => return Err(ErrorCode::HttpRequestUriInvalid),
        })
    }
}

fn text(text: &str) -> Response {
    let (mut writer, body) = wit_stream::new();
    let bytes = text.as_bytes().to_vec();
    let length = [("content-length".to_owned(), bytes.len().to_string().into_bytes())];
    wasip3::spawn(async move {
        writer.write_all(bytes).await;
    });
    Response::new(Fields::from_list(&length).expect("a valid header"), Some(body), wit_future::new(|| Ok(None)).1).0
}

fn response(body: StreamReader<u8>) -> Response {
    Response::new(Fields::new(), Some(body), wit_future::new(|| Ok(None)).1).0
}
