//! Streams and long polls.

use std::process::Command;

use serde_json::json;

use super::{Response, publish, publish_body, replicas, start, subscribe, wait_for_metric};
use crate::{cluster::Cluster, developer_loop};

#[test]
fn stream_gets_its_body_then_the_messages_and_is_closed_by_an_action() {
    let cluster = Cluster::up();
    let address = start(&cluster, "feed", &[]);
    let mut stream = subscribe(address, "a, b", &[("x-reply-content-type", "text/event-stream")]);
    assert!(!stream.head.contains("grip-") && stream.head.contains("cache-control: no-cache"), "{}", stream.head);

    for topic in ["a", "other", "b"] {
        publish(address, topic, topic);
    }
    assert_eq!([stream.line(), stream.line()], ["a\n", "b\n"]);

    let mut kept_alive = subscribe(address, "c", &[("x-reply-grip-keep-alive", r"ping\n; format=cstring; timeout=1")]);
    assert_eq!(kept_alive.line(), "ping\n");
    drop(kept_alive);
    wait_for_metric(&cluster, "container_wasm_live_connections", 1.0);

    let close = json!({"items": [{"channel": "a", "http-stream": {"action": "close"}}]});
    assert_eq!(publish_body(address, &close.to_string()), 200);
    assert_eq!(stream.rest(), "");
}

#[test]
fn stream_works_over_http2() {
    let cluster = Cluster::up();
    let address = start(&cluster, "feed", &[]);
    let mut curl = Command::new("curl");
    curl.args(["-sN", "--noproxy", "*", "--http2-prior-knowledge", &format!("http://{address}/")]);
    curl.args(["-H", "x-reply-grip-hold: stream", "-H", "x-reply-grip-channel: a"]);
    let client = developer_loop::Process::spawn(curl);

    wait_for_metric(&cluster, "container_wasm_live_connections", 1.0);
    publish(address, "a", "through HTTP/2");
    client.wait_for("through HTTP/2");

    drop(client);
    wait_for_metric(&cluster, "container_wasm_live_connections", 0.0);
}

#[test]
fn message_that_is_published_while_the_guest_runs_is_not_missed() {
    let cluster = Cluster::up();
    let address = start(&cluster, "feed", &[]);
    let item = |id: &str| json!({"channel": "a", "id": id, "http-stream": {"content": format!("{id}\n")}});
    let during = |ids: [&str; 2]| json!({"items": ids.map(item)}).to_string();

    // The first client of a worker starts its feed, and the second finds it running.
    let mut first = subscribe(address, "a", &[("x-publish", &during(["1", "2"]))]);
    assert_eq!([first.line(), first.line()], ["1\n", "2\n"]);
    let mut second = subscribe(address, "a; prev-id=3", &[("x-publish", &during(["3", "4"]))]);
    assert_eq!(second.line(), "4\n");

    let mut later = subscribe(address, "a", &[]);
    publish(address, "a", "5");
    assert_eq!([second.line(), later.line()], ["5\n", "5\n"]);

    // A client that returns at once gets what it has missed.
    let mut resumed = subscribe(address, "a; prev-id=4", &[]);
    publish(address, "a", "6");
    assert_eq!([resumed.line(), resumed.line()], ["5\n", "6\n"]);
}

#[test]
fn only_client_of_a_worker_gets_the_message_between_its_long_polls() {
    let cluster = Cluster::up();
    let address = start(&cluster, "feed", &[]);
    let item = |id: &str| json!({"channel": "a", "id": id, "http-response": {"body": id}});
    assert_eq!(publish_body(address, &json!({"items": [item("1"), item("2")]}).to_string()), 200);

    let hold = [("x-reply-grip-hold", "response"), ("x-reply-grip-channel", "a; prev-id=1")];

    assert_eq!(Response::send(address, "GET /", &hold, "").rest(), "2");
}

#[test]
fn long_poll_gets_the_first_message_or_the_guests_response() {
    let cluster = Cluster::up();
    let address = start(&cluster, "feed", &[]);
    let hold = [("x-reply-grip-hold", "response"), ("x-reply-grip-channel", "a"), ("x-body", "nothing new")];

    let waiting = Response::start(address, "GET /", &hold, "");
    wait_for_metric(&cluster, "container_wasm_live_connections", 1.0);
    let response = json!({"code": 201, "headers": {"etag": "1", "content-length": "99"}, "body": "news"});
    assert_eq!(
        publish_body(address, &json!({"items": [{"channel": "a", "http-response": response}]}).to_string()),
        200
    );
    let response = Response::read(waiting);
    assert!(response.status == 201 && response.head.contains("etag: 1"), "{}", response.head);
    assert_eq!(response.rest(), "news");

    let expired = Response::send(address, "GET /", &[&hold[..], &[("x-reply-grip-timeout", "1")]].concat(), "");
    assert_eq!((expired.status, expired.rest()), (200, "nothing new".to_owned()));
}

#[test]
fn instruction_that_cannot_be_followed_fails_the_request() {
    let cluster = Cluster::up();
    let address = start(&cluster, "feed", &[]);
    let topics = Vec::from_iter((0..65).map(|number| number.to_string())).join(",");

    for header in [
        ("x-reply-grip-link", "</next>; rel=next"),
        ("x-reply-grip-channel", "a; filter=require-sub"),
        ("x-reply-grip-channel", &topics),
        ("x-reply-content-encoding", "gzip"),
    ] {
        let response = Response::send(address, "GET /", &[("x-reply-grip-hold", "stream"), header], "");
        assert_eq!(response.status, 500, "{header:?}");
    }
    wait_for_metric(&cluster, "container_wasm_live_connections", 0.0);
}

#[test]
fn app_with_a_proxy_of_its_own_keeps_the_protocol() {
    let cluster = Cluster::up();
    let address = start(&cluster, "behind", &["--env", "GRIP_URL=http://pushpin:5561"]);

    let response = Response::send(address, "GET /", &[("x-reply-grip-hold", "stream"), ("meta-user", "ann")], "");

    assert!(response.head.contains("grip-hold: stream"), "{}", response.head);
    assert!(response.rest().contains("meta-user: ann"));
}

#[test]
fn response_of_another_server_cannot_subscribe_a_client() {
    let cluster = Cluster::up();
    let address = start(&cluster, "proxy", &[]);
    // The runtime does not follow this app's headers, so it stands for any server.
    start(&cluster, "other", &["--env", "GRIP_URL=http://elsewhere"]);
    let other = replicas(&cluster, "other")[0];

    let response = Response::send(address, &format!("GET /proxy/http://{other}/hold"), &[], "");

    assert_eq!((response.status, response.rest()), (200, "held".to_owned()));
}
