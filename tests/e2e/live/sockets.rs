//! WebSockets on one node.

use std::{process::Command, thread};

use serde_json::json;

use super::{Response, Socket, items, publish, publish_body, start, wait_for_metric};
use crate::{
    cluster::{Cluster, root},
    developer_loop::{cli, expect_exit},
    kubelet_metrics::{scrape, sum},
    process::try_run,
};

#[test]
fn independent_client_passes_its_protocol_cases() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);

    let mut node = Command::new("node");
    let report = try_run(node.arg(root().join("tests/e2e/live/protocol.mjs")).arg(format!("ws://{address}/")));

    assert!(report.as_ref().is_ok_and(|report| report.contains("fail 0")), "{report:?}");
}

#[test]
fn guest_gets_the_events_in_order_with_the_metadata_and_no_forged_header() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let headers = [("x-reply-set-meta-user", "ann"), ("meta-role", "admin"), ("meta_role", "admin"), ("cookie", "a=b")];
    let mut socket = Socket::open_with(address, "/", &[&headers[..], &[("connection-id", "mine")]].concat()).unwrap();

    (0..200).for_each(|number| socket.send(&number.to_string()));
    assert!((0..200).all(|number| socket.next() == Ok(number.to_string())));
    assert_eq!(socket.ask("x\r\nCLOSE\r\nc:{}"), "x\r\nCLOSE\r\nc:{}");

    let seen = socket.ask("!headers");
    assert!(seen.contains("\nmeta-user: ann\n") && seen.contains("cookie: a=b\n"), "{seen}");
    assert!(seen.contains("connection-id: ") && !seen.contains("admin") && !seen.contains("mine"), "{seen}");

    let events = [("content-type", "application/websocket-events"), ("meta-user", "ann")];
    assert_eq!(Response::send(address, "POST /", &events, "TEXT 2\r\nhi\r\n").status, 400);
    let plain =
        Response::send(address, "GET /", &[("meta-user", "ann"), ("grip-sig", "x"), ("other", "kept")], "").rest();
    assert!(plain.contains("other: kept") && !plain.contains("meta-") && !plain.contains("grip-"), "{plain}");
}

#[test]
fn guest_rejects_closes_and_learns_how_each_socket_ended() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    assert_eq!(Socket::open_with(address, "/reject", &[]).err(), Some(401));
    let mut observer = Socket::open(address, "/left");

    let mut polite = Socket::open(address, "/polite");
    polite.0.close(None).unwrap();
    assert_eq!((polite.next(), observer.next()), (Err(1005), Ok("CLOSE 0 /polite".to_owned())));

    drop(Socket::open(address, "/abrupt"));
    assert_eq!(observer.next().unwrap(), "DISCONNECT 0 /abrupt");

    for (command, code, last_event) in [
        ("!events CLOSE 2\r\n\x0f\x7f\r\n", 3967, "CLOSE 3967 /a"),
        ("!trap", 1011, "CLOSE 1011 /a"),
        ("!events TEXT 9\r\nm:short\r\n", 1011, "CLOSE 1011 /a"),
        (r#"!control {"type": "send-delayed"}"#, 1011, "CLOSE 1011 /a"),
    ] {
        let mut socket = Socket::open(address, "/a");
        socket.send(command);
        // The guest must not get a message after it has closed the socket, or has missed an earlier one.
        socket.send(&format!("!publish {}", items("left", "too late")));
        assert_eq!((socket.next(), observer.next()), (Err(code), Ok(last_event.to_owned())), "{command}");
    }

    let (log, _) = expect_exit(0, &mut cli(&cluster, &["logs", "echo"]));
    assert!(log.contains("invalid length of an event") && log.contains("send-delayed"), "{log}");
}

#[test]
fn control_messages_change_subscriptions_filters_and_keep_alives() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let mut socket = Socket::open(address, "/old");
    for control in [
        json!({"type": "unsubscribe", "channel": "old"}),
        json!({"type": "set-meta", "name": "user", "value": "ann"}),
        json!({"type": "subscribe", "channel": "new", "filters": ["skip-self"]}),
    ] {
        assert_eq!(socket.ask(&format!("!control {control}")), "done");
    }

    publish(address, "old", "unsubscribed");
    for sender in ["ann", "bo"] {
        let item = json!({"channel": "new", "meta": {"sender": sender}, "ws-message": {"content": sender}});
        assert_eq!(publish_body(address, &json!({"items": [item]}).to_string()), 200);
    }
    assert_eq!(socket.next().unwrap(), "bo");

    assert_eq!(socket.ask(r#"!control {"type": "keep-alive", "content": "alive", "timeout": 1}"#), "done");
    assert_eq!(socket.next().unwrap(), "alive");
    let mut polled = Socket::open_with(address, "/new", &[("x-reply-keep-alive-interval", "1")]).unwrap();
    assert_eq!(polled.next().unwrap(), "polled");

    let close = json!({"items": [{"channel": "new", "ws-message": {"action": "close", "code": 4001}}]});
    assert_eq!(publish_body(address, &close.to_string()), 200);
    assert_eq!(std::iter::repeat_with(|| socket.next()).find_map(Result::err), Some(4001));
}

#[test]
fn page_of_another_site_cannot_use_the_cookies_unless_the_guest_allows_it() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let own = format!("http://{}:3000", address.ip());
    let cookie = ("cookie", "session=1");
    let other = ("origin", "https://other.example");
    let allow_origin = ("x-reply-access-control-allow-origin", other.1);
    let allow_credentials = ("x-reply-access-control-allow-credentials", "true");

    for (headers, rejection) in [
        (&[cookie, other][..], Some(403)),
        (&[cookie, ("origin", "null")], Some(403)),
        (&[cookie, other, allow_origin], Some(403)),
        (&[cookie, other, allow_origin, allow_credentials], None),
        (&[cookie, ("origin", &own)], None),
        (&[other], None),
    ] {
        assert_eq!(Socket::open_with(address, "/", headers).err(), rejection, "{headers:?}");
    }
}

#[test]
fn stalled_client_is_disconnected_and_delays_no_other() {
    const MESSAGES: usize = 100;
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let mut stalled = Socket::open(address, "/room");
    let mut reading = Socket::open(address, "/room");
    let text = |number: usize| format!("{number} {}", "x".repeat(200_000));

    for number in 0..MESSAGES {
        let body = json!({"items": [{"channel": "room", "ws-message": {"content": text(number)}}]}).to_string();
        // This is more than an app may publish at once.
        cluster.poll(|| Some(publish_body(address, &body)).filter(|it| *it != 429).ok_or("throttled".to_owned()));
        assert!(reading.next() == Ok(text(number)), "message {number}");
    }

    let received = (0..MESSAGES).take_while(|number| stalled.next() == Ok(text(*number))).count();
    assert!(received < MESSAGES && stalled.next().is_err(), "{received}");
    wait_for_metric(&cluster, "container_wasm_live_interruptions_total", 1.0);
}

#[test]
fn sockets_hold_no_instance_and_count_against_the_memory_limit() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &["--memory", "16Mi"]);
    let memory = || sum(&scrape(&cluster, "metrics/cadvisor"), "container_memory_working_set_bytes container=\"echo\"");
    let before = memory().unwrap_or_default();

    let mut sockets: Vec<_> = (0..900).map_while(|_| Socket::open_with(address, "/room", &[]).ok()).collect();
    assert!((300..900).contains(&sockets.len()), "{}", sockets.len());
    assert_eq!(Socket::open_with(address, "/room", &[]).err(), Some(503));
    wait_for_metric(&cluster, "container_wasm_live_connections", sockets.len() as f64);
    cluster.poll(|| memory().filter(|now| *now > before + 1e6).ok_or(format!("{:?} after {before}", memory())));

    let pod = cluster.kubectl(&["get", "pods", "-o", "jsonpath={.items[0].metadata.uid}"]);
    assert_eq!(sum(&scrape(&cluster, &format!("metrics/cadvisor?pods={pod}")), "container_wasm_instances"), Some(0.0));

    // A full Pod still serves requests and delivers.
    publish(address, "room", "hello");
    assert!(sockets.iter_mut().all(|socket| socket.next().as_deref() == Ok("hello")));
    drop(sockets);
    wait_for_metric(&cluster, "container_wasm_live_connections", 0.0);
    Socket::open(address, "/room");
}

#[test]
fn overload_delays_the_messages_of_open_sockets_and_drops_none() {
    let cluster = Cluster::up();
    // Only a few instances fit.
    let address = start(&cluster, "echo", &["--memory", "16Mi"]);
    let mut sockets: Vec<_> = (0..200).map(|_| Socket::open(address, "/room")).collect();

    sockets.iter_mut().for_each(|socket| socket.send("!sleep 250"));

    for socket in &mut sockets {
        assert_eq!(socket.next().as_deref(), Ok("done"));
    }
}

#[test]
fn dead_client_is_found_by_pings_and_a_silent_one_stays() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let mut observer = Socket::open(address, "/left");
    let _dead = Socket::open(address, "/dead");

    // Reading answers the pings.
    observer.0.get_ref().set_read_timeout(None).unwrap();
    assert_eq!(observer.next().unwrap(), "DISCONNECT 0 /dead");
    assert_eq!(observer.ask("still here"), "still here");
}

#[test]
fn rollout_tells_clients_to_reconnect() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let mut socket = Socket::open(address, "/room");
    let stream = super::subscribe(address, "room", &[]);

    thread::scope(|scope| {
        scope.spawn(|| expect_exit(0, &mut cli(&cluster, &["restart", "echo"])));
        assert_eq!(socket.next(), Err(1012));
        assert_eq!(stream.rest(), "");
    });

    let mut socket = Socket::open(address, "/room");
    publish(address, "room", "again");
    assert_eq!(socket.next().unwrap(), "again");
}

#[test]
fn socket_keeps_its_app_from_scaling_to_zero() {
    let cluster = Cluster::up();
    let address = start(&cluster, "echo", &[]);
    let mut socket = Socket::open(address, "/");

    cluster.apply(&crate::network::autoscaling::autoscaler("echo", "http_requests_in_flight"));
    let reason = r#"jsonpath={.status.conditions[?(@.type=="ScalingLimited")].reason}=ActiveConnections"#;
    cluster.wait_for(reason, "hpa/echo");
    assert_eq!(socket.ask("still here"), "still here");

    drop(socket);
    cluster.wait_for("jsonpath={.spec.replicas}=0", "deployment/echo");
    assert_eq!(Socket::open(address, "/").ask("awake"), "awake");
}
