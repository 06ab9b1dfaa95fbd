//! `coracle dead-letters list` and `show`. Topics, errors and payloads are untrusted text.

use base64::{Engine, engine::general_purpose::STANDARD};
use cli_base::output::{Output, print_bytes, print_hint, print_json, print_line};
use component_base::{Clock, SystemClock, errors::printable};
use futures::TryStreamExt;
use guest_data_client::dead_letters::{DeadLetters, Letter, LetterKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{DeadLetterError, concurrently};
use crate::{ClientError, table::print_table};

/// Longer topics and errors are truncated in the table.
const CELL_CHARS_MAX: usize = 100;
/// The part of a payload that is shown with the other fields.
const PREVIEW_BYTES: usize = 4 << 10;

pub(super) async fn list(
    store: &DeadLetters,
    namespace: &str,
    app: Option<&str>,
    output: Output,
) -> Result<(), ClientError> {
    let keys = store.list(app).await?;
    let stored: Vec<Option<Letter>> = concurrently(&keys, |key| store.get(key)).try_collect().await?;
    let mut letters: Vec<_> = keys.iter().zip(stored).filter_map(|(key, letter)| Some((key, letter?))).collect();
    letters.sort_by_key(|(_, letter)| letter.parked_at);

    match output {
        Output::Json => print_json(&letters.iter().map(|(key, letter)| to_json(key, letter)).collect()),
        Output::Table if letters.is_empty() => {
            let owner = app.map(|app| format!(" of {app}")).unwrap_or_default();
            print_hint(&format!("No dead letters{owner} in namespace {namespace}"));
        }
        Output::Table => {
            let now = SystemClock.now().as_second();
            let rows = letters.iter().map(|(key, letter)| row(key, letter, now));
            print_table(&["ID", "APP", "AGE", "STATE", "BYTES", "TOPIC", "ERROR"], rows);
        }
    }
    Ok(())
}

/// Without a format, it prints only the payload.
pub(super) async fn show(store: &DeadLetters, app: &str, id: &str, format: Option<Output>) -> Result<(), ClientError> {
    let not_found = || DeadLetterError::NotFound { app: app.to_owned(), id: id.to_owned() };
    let key = store.list(Some(app)).await?.into_iter().find(|key| key.id == id).ok_or_else(not_found)?;
    let letter = store.get(&key).await?.ok_or_else(not_found)?;
    let payload = store.payload(&key, &letter).await?.ok_or_else(not_found)?;

    match format {
        None => print_bytes(&payload)?,
        Some(Output::Table) => print_details(&key, &letter, &payload),
        Some(Output::Json) => {
            let mut object = to_json(&key, &letter);
            object["payload"] = STANDARD.encode(payload).into();
            print_json(&object);
        }
    }
    Ok(())
}

fn row(key: &LetterKey, letter: &Letter, now: i64) -> [String; 7] {
    [
        key.id.clone(),
        key.workload.clone(),
        apimachinery::duration::human(now.saturating_sub(letter.parked_at).max(0)),
        state(letter).to_owned(),
        letter.payload_bytes.to_string(),
        abbreviate(&letter.topic),
        abbreviate(&letter.error),
    ]
}

fn print_details(key: &LetterKey, letter: &Letter, payload: &[u8]) {
    let fields = [
        ("ID:", key.id.clone()),
        ("Container:", key.consumer.clone()),
        ("Component:", letter.component.clone()),
        ("Trigger:", format!("{} {}", letter.trigger, letter.filter)),
        ("Topic:", letter.topic.clone()),
        ("Reply to:", letter.reply_to.clone().unwrap_or_default()),
        ("Trace:", letter.traceparent.clone().unwrap_or_default()),
        ("Parked:", parked_at(letter).unwrap_or_default()),
        ("State:", state(letter).to_owned()),
        ("Attempts:", attempts(letter).map(|count| count.to_string()).unwrap_or_default()),
        ("Error:", letter.error.clone()),
        ("Bytes:", payload.len().to_string()),
        ("Payload:", String::from_utf8_lossy(&payload[..payload.len().min(PREVIEW_BYTES)]).into_owned()),
    ];

    for (mut label, value) in fields {
        for line in value.lines() {
            print_line(&format!("{label:<11}{}", printable(line)));
            label = "";
        }
    }
    if payload.len() > PREVIEW_BYTES {
        print_hint("The payload is truncated. For all of it, pass --payload");
    }
}

fn to_json(key: &LetterKey, letter: &Letter) -> Value {
    json!({
        "id": key.id,
        "app": key.workload,
        "container": key.consumer,
        "component": letter.component,
        "trigger": letter.trigger,
        "filter": letter.filter,
        "topic": letter.topic,
        "replyTo": letter.reply_to,
        "traceparent": letter.traceparent,
        "parkedAt": parked_at(letter),
        "state": state(letter),
        "attempts": attempts(letter),
        "error": letter.error,
        "bytes": letter.payload_bytes,
    })
}

fn state(letter: &Letter) -> &'static str {
    if letter.is_stopped { "stopped" } else { "retrying" }
}

/// The stored count is up to date only in a stopped letter.
fn attempts(letter: &Letter) -> Option<u32> {
    letter.is_stopped.then_some(letter.attempts)
}

fn parked_at(letter: &Letter) -> Option<String> {
    Timestamp::from_second(letter.parked_at).ok().map(|time| time.to_string())
}

/// Returns the start of the first line.
pub(super) fn abbreviate(text: &str) -> String {
    let start: String = text.lines().next().unwrap_or_default().chars().take(CELL_CHARS_MAX).collect();
    if start.len() < text.trim_end().len() { format!("{start}...") } else { start }
}
