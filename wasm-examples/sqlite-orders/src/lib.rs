//! An HTTP component that stores orders in SQLite. Anyone can `POST /orders`, and `GET /orders` needs a secret token.

use std::{env, error::Error};

use spin_sdk::{
    http::{IntoResponse, Request, StatusCode, body::IncomingBodyExt},
    http_service,
    sqlite::{Connection, Value},
};

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    route(request).await.unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

async fn route(request: Request) -> Result<(StatusCode, String), Box<dyn Error>> {
    let token = env::var("ADMIN_TOKEN").expect("ADMIN_TOKEN is not set");
    let authorization = request.headers().get("authorization");
    let is_admin = authorization.is_some_and(|value| value.as_bytes() == format!("Bearer {token}").as_bytes());
    let database = Connection::open_default().await?;

    let (head, body) = request.into_parts();
    Ok(match (head.method.as_str(), head.uri.path()) {
        // A new version gets traffic only once this succeeds.
        ("GET", "/healthz") => (StatusCode::OK, "ok\n".to_owned()),
        ("POST", "/orders") => {
            let item = String::from_utf8(body.bytes().await?.to_vec())?;
            database.execute("INSERT INTO orders (item) VALUES (?)", [Value::Text(item)]).await?.result().await?;
            (StatusCode::CREATED, "Thank you\n".to_owned())
        }
        ("GET", "/orders") if is_admin => {
            let rows = database.execute("SELECT item FROM orders ORDER BY id", []).await?.collect().await?;
            let items = rows.iter().filter_map(|row| row.get::<&str>(0));
            (StatusCode::OK, items.flat_map(|item| [item, "\n"]).collect())
        }
        ("GET", "/orders") => (StatusCode::UNAUTHORIZED, "Wrong token\n".to_owned()),
        _ => (StatusCode::NOT_FOUND, "Not found\n".to_owned()),
    })
}
