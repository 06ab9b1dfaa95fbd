//! An app of the model-based test. `../linux` has the same interface, for files only.
//!
//! - `GET /write/VALUE/LOCATION` stores a value that starts with `write-`. The location is `rows/NAME`, `blobs/NAME`,
//!   `keys/STORE/NAME` or `files/PATH`.
//! - `GET /dump` returns a line `LOCATION=VALUE` for everything that is stored, and the variables `VERSION` and `TOKEN`.

mod blobs;
mod files;
mod keys;
mod rows;

use std::{env, error::Error};

use spin_sdk::{
    http::{IntoResponse, Request, StatusCode},
    http_service,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    let segments: Vec<&str> = request.uri().path().splitn(5, '/').skip(1).collect();
    let result = match segments[..] {
        [""] => Ok(String::new()),
        ["write", value, kind, name] => write(kind, name, value).await.map(|()| String::new()),
        ["dump"] => dump().await,
        _ => Err("no such path".into()),
    };
    match result {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

async fn write(kind: &str, name: &str, value: &str) -> Result<()> {
    match kind {
        "rows" => rows::write(name, value).await,
        "blobs" => blobs::write(name, value),
        "keys" => keys::write(name, value).await,
        "files" => files::write(name, value),
        _ => Err("no such location".into()),
    }
}

async fn dump() -> Result<String> {
    let mut lines = Vec::new();
    for name in ["VERSION", "TOKEN"] {
        lines.extend(env::var(name).map(|value| format!("{name}={value}")));
    }

    lines.extend(rows::dump().await?);
    lines.extend(blobs::dump()?);
    lines.extend(keys::dump().await?);
    lines.extend(files::dump("/".as_ref())?);
    Ok(lines.join("\n"))
}
