//! Calls every version of Spin's SQLite, Redis and PostgreSQL interfaces. `GET /CAPABILITY/VERSION` returns one line for
//! each result. The server's address is in the environment variable `ADDRESS`.
//!
//! The newest versions use Spin's SDK. It no longer has the older ones, so their bindings come from the host's WIT.

/// Appends results in `Debug` format.
macro_rules! record {
    ($out:ident: $($result:expr),+ $(,)?) => {
        $($out.push(format!("{:?}", $result));)+
    };
}

mod postgres;
mod redis;
mod sqlite;

use spin_sdk::{
    http::{IntoResponse, Request, StatusCode},
    http_service,
};

type Lines = Result<Vec<String>, Box<dyn std::error::Error>>;

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    let address = std::env::var("ADDRESS").unwrap_or_default();
    let lines = match request.uri().path() {
        "/sqlite/1" => sqlite::v1(),
        "/sqlite/2" => sqlite::v2(),
        "/sqlite/3" => sqlite::v3(),
        "/sqlite/3-async" => sqlite::v3_async().await,
        "/sqlite/count" => sqlite::count().await,
        "/sqlite/dump" => sqlite::dump().await,
        "/sqlite/trap" => sqlite::trap_in_transaction().await,
        "/redis/1" => redis::v1(&address),
        "/redis/2" => redis::v2(&address),
        "/redis/3" => redis::v3(&address).await,
        "/postgres/1" => postgres::v1(&address),
        "/postgres/2" => postgres::v2(&address),
        "/postgres/3" => postgres::v3(&address),
        "/postgres/4" => postgres::v4(&address),
        "/postgres/4-async" => postgres::v4_async(&address).await,
        "/env" => Ok(std::env::vars().map(|(name, value)| format!("{name}={value}")).collect()),
        _ => Err("no such path".into()),
    };
    match lines {
        Ok(lines) => (StatusCode::OK, lines.join("\n")),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}
