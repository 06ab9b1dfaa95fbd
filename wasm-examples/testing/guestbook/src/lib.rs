//! The Spin application of `bench languages`: a guestbook with sessions in the key-value store and entries in SQLite.
//!
//! `GET /` renders the latest entries. `POST /` adds one, from a body of the form `AUTHOR: MESSAGE`, and stores the author in the
//! session. The benchmark builds a copy of this directory, so it must also build outside the Cargo workspace.

use std::error::Error;

use spin_sdk::{
    http::{IntoResponse, Method, Request, Response, body::IncomingBodyExt},
    http_service,
    key_value::Store,
    sqlite::{Connection, Value},
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    let (status, body) = route(request).await.unwrap_or_else(|error| (500, escape(&error.to_string())));
    Response::builder().status(status).header("content-type", "text/html; charset=utf-8").body(body)
}

async fn route(request: Request) -> Result<(u16, String)> {
    let cookie = request.headers().get("cookie").and_then(|value| value.to_str().ok());
    let session = cookie.and_then(|cookie| cookie.strip_prefix("session=")).map(|id| format!("sessions:{id}"));

    match *request.method() {
        Method::GET => Ok((200, page(session).await?)),
        Method::POST => {
            let body = request.into_body().bytes().await?;
            let entry = str::from_utf8(&body).ok().and_then(|text| text.split_once(": "));
            let Some((session, (author, message))) = session.zip(entry) else {
                return Ok((400, "expected a session cookie and AUTHOR: MESSAGE\n".to_owned()));
            };
            sign(&session, author, message).await?;
            Ok((201, String::new()))
        }
        _ => Ok((405, String::new())),
    }
}

async fn page(session: Option<String>) -> Result<String> {
    let visitor = match session {
        Some(key) => Store::open_default().await?.get(&key).await?,
        None => None,
    };
    let visitor = escape(str::from_utf8(visitor.as_deref().unwrap_or(b"stranger"))?);
    let mut page = format!("<!doctype html><title>Guestbook</title><h1>Hello from the guestbook, {visitor}</h1>\n");

    let database = Connection::open_default().await?;
    let rows = database.execute("SELECT author, message, time FROM entries ORDER BY id DESC LIMIT 20", []).await?;
    for row in rows.collect().await? {
        if let [Value::Text(author), Value::Text(message), Value::Text(time)] = &row.values[..] {
            page += &format!("<p><time>{time}</time> <b>{}</b> {}\n", escape(author), escape(message));
        }
    }
    Ok(page)
}

async fn sign(session: &str, author: &str, message: &str) -> Result<()> {
    let database = Connection::open_default().await?;
    let values = [Value::Text(author.to_owned()), Value::Text(message.to_owned())];
    database.execute("INSERT INTO entries (author, message) VALUES (?, ?)", values).await?.result().await?;

    Ok(Store::open_default().await?.set(session, author.as_bytes()).await?)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
