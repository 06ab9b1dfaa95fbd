//! Stores each number that a sensor publishes on `sensors/NAME`.

use spin_sdk::sqlite::{Connection, Value};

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
    database.execute("INSERT INTO readings (sensor, value) VALUES (?, ?)", values).await?.result().await?;

    println!("stored {value} from {sensor}");
    Ok(())
}
