//! Handles cron ticks and messages of every protocol. It appends a line for each to the file that `OUT` names.
//!
//! The payload `fail` then returns an error, and `trap` traps. `skip` is not recorded. A request gets its own payload back.
//! With `COUNT_TICKS`, a tick's line has its expression and its number within the instance.

use std::{
    fs::File,
    io::Write,
    sync::atomic::{AtomicU32, Ordering},
};

use exports::{fermyon::spin::inbound_redis, wasmcloud::messaging::handler};

wit_bindgen::generate!({ generate_all });

struct Probe;
export!(Probe);

fn record(source: &str, payload: &[u8]) -> Result<(), String> {
    if payload != b"skip"
        && let Ok(path) = std::env::var("OUT")
    {
        let line = [source.as_bytes(), b" ", payload, b"\n"].concat();
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(&line)).map_err(|error| error.to_string())?;
    }
    assert_ne!(payload, b"trap");
    if payload == b"fail" { Err("requested failure".to_owned()) } else { Ok(()) }
}

impl Guest for Probe {
    fn handle_cron_event(tick: Tick) -> Result<(), Error> {
        static TICKS: AtomicU32 = AtomicU32::new(1);
        if std::env::var_os("COUNT_TICKS").is_some() {
            let expression = std::env::var("CORACLE_CRON_EXPRESSION").unwrap_or_default();
            let ticks = TICKS.fetch_add(1, Ordering::Relaxed);
            return record(&expression, format!("tick {ticks}").as_bytes()).map_err(Error::Other);
        }
        record("cron", tick.timestamp.to_string().as_bytes()).map_err(Error::Other)
    }

    fn handle_message(payload: Vec<u8>, metadata: Metadata) -> Result<(), Error> {
        record(&metadata.topic, &payload).map_err(Error::Other)
    }
}

impl inbound_redis::Guest for Probe {
    fn handle_message(payload: Vec<u8>) -> Result<(), inbound_redis::Error> {
        record("redis", &payload).map_err(|_| inbound_redis::Error::Error)
    }
}

impl handler::Guest for Probe {
    fn handle_message(message: handler::BrokerMessage) -> Result<(), String> {
        record(&message.subject, &message.body)?;
        let Some(subject) = message.reply_to else { return Ok(()) };
        wasmcloud::messaging::consumer::publish(&handler::BrokerMessage { subject, body: message.body, reply_to: None })
    }
}
