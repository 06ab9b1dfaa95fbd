//! Serves a page with the latest readings, and an event stream that updates its chart.

use std::error::Error;

use serde_json::json;
use spin_sdk::{
    http::{IntoResponse, Request, Response},
    http_service,
    sqlite::{Connection, Value},
};

const HEAD: &str = r#"<!doctype html><title>Readings</title><script type=module src=/chart.js></script>
<svg viewBox="0 0 600 200" width=600 role=img aria-label="Latest readings"></svg>
<details><summary>Readings when this page was loaded</summary><table><tr><th>Sensor<th>Value<th>Time (UTC)
"#;

struct Reading {
    id: i64,
    sensor: String,
    value: f64,
    time: String,
}

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    let response = |status, content_type| Response::builder().status(status).header("content-type", content_type);
    if request.uri().path() == "/chart.js" {
        return response(200, "text/javascript").body(include_str!("chart.js").to_owned());
    }

    match (request.uri().path(), latest().await) {
        (_, Err(error)) => response(500, "text/plain").body(error.to_string()),
        ("/", Ok(readings)) => response(200, "text/html; charset=utf-8").body(page(&readings)),
        // Coracle keeps this response open, without an instance, and appends what `store` publishes.
        ("/events", Ok(readings)) => response(200, "text/event-stream")
            .header("grip-hold", "stream")
            .header("grip-channel", "readings")
            .body(event(&readings)),
        _ => response(404, "text/plain").body("not found\n".to_owned()),
    }
}

async fn latest() -> Result<Vec<Reading>, Box<dyn Error>> {
    let database = Connection::open_default().await?;
    let select = "SELECT rowid, sensor, value, time FROM readings ORDER BY rowid DESC LIMIT 50";

    let mut readings = Vec::new();
    for row in database.execute(select, []).await?.collect().await? {
        if let [Value::Integer(id), Value::Text(sensor), Value::Real(value), Value::Text(time)] = &row.values[..] {
            readings.push(Reading { id: *id, sensor: sensor.clone(), value: *value, time: time.clone() });
        }
    }
    Ok(readings)
}

fn page(readings: &[Reading]) -> String {
    let row =
        |Reading { sensor, value, time, .. }: &Reading| format!("<tr><td>{}<td>{value}<td>{time}\n", escape(sensor));
    format!("{HEAD}{}</table></details>\n", readings.iter().map(row).collect::<String>())
}

fn event(readings: &[Reading]) -> String {
    let reading = |Reading { id, sensor, value, .. }: &Reading| json!({"id": id, "sensor": sensor, "value": value});
    format!("data: {}\n\n", readings.iter().map(reading).collect::<serde_json::Value>())
}

/// Any publisher can choose a sensor's name.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
