//! An axum app. Coracle listens for requests, and calls [`handle`] for each.

use std::sync::LazyLock;

use axum::{Router, extract::Query, routing::get};
use serde::Deserialize;
use spin_sdk::{
    http::{IntoResponse, Request},
    http_service,
};
use tower::ServiceExt;

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    static APP: LazyLock<Router> = LazyLock::new(app);
    APP.clone().oneshot(request).await
}

fn app() -> Router {
    Router::new().route("/", get(greet)).route("/healthz", get("ok\n"))
}

#[derive(Deserialize)]
struct Visitor {
    name: Option<String>,
}

async fn greet(Query(visitor): Query<Visitor>) -> String {
    format!("Hello from Rust, {}\n", visitor.name.as_deref().unwrap_or("world"))
}

#[cfg(test)]
mod tests {
    use axum::{
        body::{Body, to_bytes},
        http::Request,
    };
    use futures::executor::block_on;

    use super::*;

    #[test]
    fn greets_by_name() {
        let request = Request::get("/?name=Ada").body(Body::empty()).unwrap();
        let response = block_on(app().oneshot(request)).unwrap();

        let body = block_on(to_bytes(response.into_body(), usize::MAX)).unwrap();
        assert_eq!(body, "Hello from Rust, Ada\n");
    }
}
