//! Serves a page with the latest readings.

use std::error::Error;

use spin_sdk::{
    http::{IntoResponse, Request, Response},
    http_service,
    sqlite::{Connection, Value},
};

const HEAD: &str = "<!doctype html><title>Readings</title><meta http-equiv=refresh content=5>
<table><tr><th>Sensor<th>Value<th>Time (UTC)
";

#[http_service]
async fn handle(_request: Request) -> impl IntoResponse {
    let (status, body) = page().await.map_or_else(|error| (500, escape(&error.to_string())), |page| (200, page));
    Response::builder().status(status).header("content-type", "text/html; charset=utf-8").body(body)
}

async fn page() -> Result<String, Box<dyn Error>> {
    let database = Connection::open_default().await?;
    let rows = database.execute("SELECT sensor, value, time FROM readings ORDER BY rowid DESC LIMIT 50", []).await?;

    let mut page = HEAD.to_owned();
    for row in rows.collect().await? {
        if let [Value::Text(sensor), Value::Real(value), Value::Text(time)] = &row.values[..] {
            page += &format!("<tr><td>{}<td>{value}<td>{time}\n", escape(sensor));
        }
    }
    Ok(page + "</table>\n")
}

/// Any publisher can choose a sensor's name.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
