//! Handles messages through the async exports of Spin's SDK and of `wasmcloud:messaging` 0.3. It appends a line for each to the file
//! that `OUT` names. A request gets its own payload back, and an empty message is rejected.

use std::{error::Error, fs::File, io::Write};

use exports::wasmcloud::messaging0_3_0::handler::{BrokerMessage, Guest, HandleMessageError};
use wasmcloud::messaging0_3_0::consumer;

spin_sdk::wit_bindgen::generate!({
    path: "../../../src/wasm/wasm-capabilities/wit/messaging",
    inline: "package probe:handlers; world probe {
        import wasmcloud:messaging/consumer@0.3.0;
        export wasmcloud:messaging/handler@0.3.0;
    }",
    world: "probe:handlers/probe",
    runtime_path: "spin_sdk::wit_bindgen::rt",
    generate_all,
});

struct Probe;
export!(Probe);

fn record(source: &str, payload: &[u8]) -> Result<(), Box<dyn Error>> {
    let mut file = File::options().create(true).append(true).open(std::env::var("OUT")?)?;
    Ok(file.write_all(&[source.as_bytes(), b" ", payload, b"\n"].concat())?)
}

#[spin_sdk::redis_subscriber]
async fn on_redis_message(payload: Vec<u8>) -> Result<(), Box<dyn Error>> {
    record("redis", &payload)
}

impl Guest for Probe {
    async fn handle_message(message: BrokerMessage) -> Result<(), HandleMessageError> {
        let payload = message.body.collect().await;
        if payload.is_empty() {
            return Err(HandleMessageError::Reject);
        }
        record(&message.subject, &payload).map_err(|error| HandleMessageError::Other(error.to_string()))?;

        let Some(subject) = message.reply_to else { return Ok(()) };
        let (mut writer, body) = wit_stream::new();
        spin_sdk::wasip3::spawn(async move {
            writer.write_all(payload).await;
        });
        consumer::publish(BrokerMessage { subject, body, reply_to: None }).await.map_err(|_| HandleMessageError::Retry)
    }
}
