//! A module on Spin's SDK 2, which uses WASI `0.2.0-rc-2023-10-18`.
//!
//! It describes the request. For `/relay`, it first posts a large body to itself.

use spin_sdk::{
    http::{send, Request, Response},
    http_component,
};

#[http_component]
async fn handle(request: Request) -> Response {
    if request.path() == "/relay" {
        let relayed = send::<_, Response>(Request::post("/inner?a=b", vec![0; 200_000]).build()).await;
        return relayed.unwrap_or_else(|error| Response::new(502, error.to_string()));
    }

    let target = request.path_and_query().unwrap_or_default();
    Response::new(200, format!("{} {target} with {} bytes", request.method(), request.body().len()))
}
