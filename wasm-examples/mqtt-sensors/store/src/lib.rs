//! Stores each number that a sensor publishes on `sensors/NAME`, and sends it to the open pages.

use serde_json::json;
use spin_sdk::{
    http::post,
    sqlite::{Connection, Value},
};

spin_sdk::wit_bindgen::generate!({
    inline: "package example:store; world store {
        record metadata { topic: string }
        variant error { other(string) }
        export handle-message: async func(payload: list<u8>, metadata: metadata) -> result<_, error>;
    }",
    runtime_path: "spin_sdk::wit_bindgen::rt",
});

struct Store;
export!(Store);

impl Guest for Store {
    // The broker gets its acknowledgement only after this returns `Ok`. An error causes a retry.
    async fn handle_message(payload: Vec<u8>, metadata: Metadata) -> Result<(), Error> {
        let sensor = metadata.topic.trim_start_matches("sensors/");
        store(sensor, &payload).await.map_err(|error| Error::Other(error.to_string()))
    }
}

async fn store(sensor: &str, payload: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
    let value: f64 = str::from_utf8(payload)?.trim().parse()?;
    let database = Connection::open_default().await?;
    let values = [Value::Text(sensor.to_owned()), Value::Real(value)];
    let insert = "INSERT INTO readings (sensor, value) VALUES (?, ?) RETURNING rowid";
    let rows = database.execute(insert, values).await?.collect().await?;
    println!("stored {value} from {sensor}");

    // The reading is stored, so a failure here must not cause a retry.
    if let Some([Value::Integer(id)]) = rows.first().map(|row| &row.values[..])
        && let Err(error) = publish(*id, sensor, value).await
    {
        eprintln!("failed to publish a reading: {error}");
    }
    Ok(())
}

/// Sends a server-sent event to every subscriber of the topic `readings`, on all replicas.
async fn publish(id: i64, sensor: &str, value: f64) -> Result<(), Box<dyn std::error::Error>> {
    let event = format!("data: {}\n\n", json!([{"id": id, "sensor": sensor, "value": value}]));
    let body = json!({"items": [{"channel": "readings", "formats": {"http-stream": {"content": event}}}]});

    let status = post("http://live.coracle.internal/publish/", body.to_string()).await?.status();
    if status.is_success() { Ok(()) } else { Err(status.to_string().into()) }
}
