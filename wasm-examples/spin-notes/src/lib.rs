//! A Spin application that stores notes: `PUT /notes/TITLE` writes one and `GET /notes/TITLE` reads it.

use std::error::Error;

use spin_sdk::{
    http::{IntoResponse, Method, Request, StatusCode, body::IncomingBodyExt},
    http_service,
    key_value::Store,
    variables,
};

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    notes(request).await.unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

async fn notes(request: Request) -> Result<(StatusCode, String), Box<dyn Error>> {
    if request.uri().path() == "/healthz" {
        return Ok((StatusCode::OK, "ok\n".to_owned()));
    }

    // The host passes the route's `:title` segment in this header.
    let title = request.headers().get("spin-path-match-title").ok_or("the route has no title")?;
    let key = format!("notes:{}", title.to_str()?);
    let store = Store::open_default().await?;

    Ok(match *request.method() {
        Method::GET => match store.get(&key).await? {
            Some(note) => (StatusCode::OK, String::from_utf8(note)?),
            None => (StatusCode::NOT_FOUND, variables::get("placeholder").await?),
        },
        Method::PUT => {
            store.set(&key, request.into_body().bytes().await?).await?;
            (StatusCode::NO_CONTENT, String::new())
        }
        _ => (StatusCode::METHOD_NOT_ALLOWED, String::new()),
    })
}
