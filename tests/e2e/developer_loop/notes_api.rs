//! The checks of the notes app that need only its address, and so apply to both targets.

use std::{fmt::Debug, net::SocketAddr, process::Command};

use serde_json::{Value, json};

use super::{Process, expect_exit, get};
use crate::{
    http,
    poll::{TIMEOUT, poll},
};

pub const TOKEN: &str = "s3cret";

pub fn assets_and_outgoing_call_work(address: SocketAddr) {
    assert!(get(address, "/").contains("<title>Notes</title>"));
    assert_eq!(get(address, "/api/quote"), "Brevity is the soul of wit.\n");
}

pub fn notes_are_authorized_validated_and_stored(address: SocketAddr) {
    assert_eq!(post(address, "wrong", r#"{"text": "a"}"#).code, 401);
    let too_long = json!({"text": "x".repeat(201)}).to_string();
    for invalid in ["{", "{}", r#"{"text": ""}"#, r#"{"text": 1}"#, too_long.as_str()] {
        assert_eq!(post(address, TOKEN, invalid).code, 400, "{invalid}");
    }
    assert_eq!(notes(address), json!([]));

    let note = json!({"id": 1, "text": "it's größer 🛶"});
    assert_eq!(create(address, "it's größer 🛶"), note);
    assert_eq!(parse(&get(address, "/api/notes/1")), note);
    assert_eq!(notes(address), json!([note]));
    for path in ["/api/notes/2", "/api/missing"] {
        assert_eq!(http::get(address, path).expect("get response").code, 404, "{path}");
    }
}

/// The stream never ends, so a buffered response would deliver no event.
pub fn events_are_streamed(address: SocketAddr) {
    let mut command = curl(address, "/api/events");
    command.args(["--no-buffer", "--include"]);
    let stream = Process::spawn(command);
    stream.wait_for(": text/event-stream");
    stream.wait_for("data: 1");

    create(address, "during a stream");
    stream.wait_for("data: 2");
}

#[track_caller]
pub fn wait_until<T: Debug>(observe: impl Fn() -> T, condition: impl Fn(&T) -> bool) {
    let attempt = || {
        let value = observe();
        if condition(&value) { Ok(()) } else { Err(value) }
    };
    poll(TIMEOUT, attempt).expect("the condition is met");
}

pub fn curl(address: SocketAddr, path: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", &TIMEOUT.as_secs().to_string()]);
    command.arg(format!("http://{address}{path}"));
    command
}

fn post(address: SocketAddr, token: &str, body: &str) -> http::Response {
    let mut command = curl(address, "/api/notes");
    command.args(["--oauth2-bearer", token, "--header", "Content-Type: application/json", "--data-raw", body]);
    let (output, _) = expect_exit(0, command.args(["--write-out", "\n%{http_code}"]));

    let (body, code) = output.rsplit_once('\n').expect("a status line");
    http::Response { code: code.parse().expect("a status code"), body: body.to_owned() }
}

pub fn create(address: SocketAddr, text: &str) -> Value {
    let response = post(address, TOKEN, &json!({"text": text}).to_string());
    assert_eq!(response.code, 201, "{response:?}");
    parse(&response.body)
}

pub fn notes(address: SocketAddr) -> Value {
    parse(&get(address, "/api/notes"))
}

pub fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error} in {text:?}"))
}
