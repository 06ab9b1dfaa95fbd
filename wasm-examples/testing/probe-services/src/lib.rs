//! Calls MySQL, MQTT, NATS, a language model, a blobstore, secrets, variables, TLS, telemetry and devices. `GET /NAME` returns the result.

mod blobstore;
mod telemetry;
mod tls;

use std::{env::var, error::Error, fs, io::Read};

use spin_sdk::{
    http::{IntoResponse, Request},
    http_service, llm, mqtt, mysql, variables,
};

spin_sdk::wit_bindgen::generate!({
    path: [
        "../../../src/wasm/wasm-capabilities/wit/blobstore",
        "../../../src/wasm/wasm-capabilities/wit/messaging",
        "../../../src/wasm/wasm-capabilities/wit/otel",
        "../../../src/wasm/wasm-capabilities/wit/secrets",
    ],
    inline: "package probe:services; world probe {
        import wasmcloud:blobstore/blobstore@0.1.0;
        import wasmcloud:messaging/consumer@0.2.0;
        import wasmcloud:messaging/consumer@0.3.0;
        import wasi:otel/logs@0.2.0-rc.2;
        import wasi:otel/metrics@0.2.0-rc.2;
        import wasi:otel/tracing@0.2.0-rc.2;
        import wasmcloud:secrets/reveal@0.1.0-draft;
        import wasmcloud:secrets/reveal@2.1.0;
    }",
    world: "probe:services/probe",
    runtime_path: "spin_sdk::wit_bindgen::rt",
    generate_all,
});

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    call(request.uri().path()).await.unwrap_or_else(|error| format!("error: {error}"))
}

async fn call(path: &str) -> Result<String, Box<dyn Error>> {
    Ok(match path {
        "/mysql" => {
            let connection = mysql::Connection::open(var("MYSQL")?).await?;
            let rows =
                connection.query("SELECT ? + 1 AS n", [mysql::ParameterValue::Int64(6)]).await?.collect().await?;
            format!("{:?}", rows.first().and_then(|row| row.get::<i64>("n")))
        }
        "/mqtt" => {
            let connection = mqtt::Connection::open(var("MQTT")?, "app", "secret", 30).await?;
            format!("{:?}", connection.publish("out", b"hello".to_vec(), mqtt::Qos::ExactlyOnce).await)
        }
        "/nats" => {
            String::from_utf8(wasmcloud::messaging0_2_0::consumer::request("orders.new", b"ping", 30_000)?.body)?
        }
        "/nats-async" => {
            let (mut writer, body) = wit_stream::new();
            spin_sdk::wasip3::spawn(async move {
                writer.write_all(b"pong".to_vec()).await;
            });
            let reply = wasmcloud::messaging0_3_0::consumer::request("orders.new".to_owned(), body, None).await?;
            String::from_utf8(reply.body.collect().await)?
        }
        "/nats-reject" => {
            use wasmcloud::messaging0_2_0::consumer::{BrokerMessage, publish};
            format!(
                "{:?}",
                publish(&BrokerMessage { subject: "orders.bad".to_owned(), body: Vec::new(), reply_to: None })
            )
        }
        "/embeddings" => {
            let texts = ["a".to_owned(), "b".to_owned()];
            format!("{:?}", llm::generate_embeddings(llm::EmbeddingModel::AllMiniLmL6V2, &texts)?.embeddings)
        }
        "/llm" => llm::infer(llm::InferencingModel::Llama2Chat, "Say hello")?.text,
        "/secret" => {
            use wasmcloud::secrets0_1_0_draft::{reveal::reveal, store::get};
            format!("{:?} {:?}", reveal(&get("token")?), get("../hosts").err())
        }
        "/secret-async" => {
            use wasmcloud::secrets2_1_0::{reveal::reveal, store::get};
            format!("{:?}", reveal(&get("token".to_owned()).await?).await)
        }
        "/blobstore" => blobstore::exercise().await?,
        "/variable" => variables::get("text").await?,
        "/telemetry" => telemetry::emit()?,
        "/tls" => tls::exchange(var("TLS_PORT")?.parse()?, "127.0.0.1")?,
        "/tls-wrong-name" => tls::exchange(var("TLS_PORT")?.parse()?, "other.example")?,
        "/trace-id" => wasi::otel::tracing::outer_span_context().trace_id,
        "/devices" => {
            let read = |path| {
                let mut bytes = [1; 16];
                fs::File::open(path)?.read_exact(&mut bytes).map(|()| u128::from_le_bytes(bytes))
            };
            fs::write("/dev/null", "discarded")?;
            format!(
                "{:?} {} {}",
                fs::read("/dev/null")?,
                read("/dev/zero")?,
                read("/dev/urandom")? != read("/dev/urandom")?
            )
        }
        _ => return Err("no such path".into()),
    })
}
