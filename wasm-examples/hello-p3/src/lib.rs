//! A WASI 0.3 HTTP component that streams its response. One instance serves many requests concurrently.

use wasip3::{
    clocks::monotonic_clock,
    http::types::{ErrorCode, Fields, Request, Response},
    wit_future, wit_stream,
};

const PAUSE_NANOSECONDS: u64 = 100_000_000;

struct Countdown;

wasip3::http::service::export!(Countdown);

impl wasip3::exports::http::handler::Guest for Countdown {
    async fn handle(_request: Request) -> Result<Response, ErrorCode> {
        let (mut writer, body) = wit_stream::new();
        let (_, no_trailers) = wit_future::new(|| Ok(None));
        let (response, _) = Response::new(Fields::new(), Some(body), no_trailers);

        // The task keeps writing after `handle` has returned the headers.
        wasip3::spawn(async move {
            for line in ["3\n", "2\n", "1\n"] {
                let unwritten = writer.write_all(line.into()).await;
                if !unwritten.is_empty() {
                    // The client disconnected.
                    return;
                }
                monotonic_clock::wait_for(PAUSE_NANOSECONDS).await;
            }
            writer.write_all("Hello from WASI 0.3\n".into()).await;
        });
        Ok(response)
    }
}
