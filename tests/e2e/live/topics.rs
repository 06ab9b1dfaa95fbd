//! Publishing: its reach, its errors, and a node without a server.

use serde_json::json;

use super::{Response, Socket, items, publish, publish_body, replicas, start, subscribe};
use crate::{
    cluster::Cluster,
    developer_loop::{cli, expect_exit},
};

#[test]
fn message_reaches_all_replicas_of_its_app_and_no_other_app() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "namespace", "other"]);
    let chat = start(&cluster, "chat", &["--replicas", "2"]);
    let neighbour = start(&cluster, "neighbour", &[]);
    let namesake = start(&cluster, "chat", &["--namespace", "other"]);
    let partner = start(&cluster, "partner", &["--annotation", "coracle.dev/topics=chat"]);

    let mut sockets: Vec<_> = replicas(&cluster, "chat").into_iter().map(|pod| Socket::open(pod, "/room")).collect();
    assert_eq!(sockets.len(), 2);
    let mut outsiders = [neighbour, namesake].map(|app| Socket::open(app, "/room"));
    publish(chat, "room", "first");
    publish(neighbour, "room", "outside");
    publish(namesake, "room", "outside");
    publish(partner, "room", "second");

    for socket in &mut sockets {
        assert_eq!([socket.next().unwrap(), socket.next().unwrap()], ["first", "second"]);
    }
    assert!(outsiders.iter_mut().all(|socket| socket.next().unwrap() == "outside"));
}

#[test]
fn command_line_and_tasks_publish() {
    let cluster = Cluster::up();
    let address = start(&cluster, "chat", &[]);
    let mut socket = Socket::open(address, "/room");
    let mut stream = subscribe(address, "room", &[]);

    expect_exit(0, &mut cli(&cluster, &["publish", "chat", "--topic", "room", "--message", "from the CLI"]));
    assert_eq!(socket.next().unwrap(), "from the CLI");
    assert_eq!([stream.line(), stream.line()], ["data: from the CLI\n", "\n"]);

    expect_exit(0, &mut cli(&cluster, &["task", "chat", "--", &items("room", "announced")]));
    assert_eq!(socket.next().unwrap(), "announced");

    let (_, error) = expect_exit(1, &mut cli(&cluster, &["publish", "chta", "--topic", "room", "--message", "lost"]));
    assert!(error.contains("chta"), "{error}");
    let close = r#"{"ws-message": {"action": "close", "code": 4000}}"#;
    expect_exit(0, &mut cli(&cluster, &["publish", "chat", "--topic", "room", "--formats", "--message", close]));
    assert_eq!(socket.next(), Err(4000));
}

#[test]
fn invalid_oversized_or_excessive_request_publishes_nothing() {
    let cluster = Cluster::up();
    let address = start(&cluster, "chat", &[]);
    let mut socket = Socket::open(address, "/room");

    let valid = json!({"channel": "room", "ws-message": {"content": "half of a request"}});
    let response =
        Response::send(address, "POST /publish", &[], &json!({"items": [valid, {"channel": "a"}]}).to_string());
    assert_eq!(response.status, 400);
    assert!(response.rest().contains("needs the format ws-message"));
    assert_eq!(publish_body(address, &items("room", &"x".repeat(400_000))), 413);

    let large = items("other", &"x".repeat(340_000));
    assert!((0..1000).any(|_| publish_body(address, &large) == 429));
    cluster.poll(|| (publish_body(address, &items("room", "valid")) == 200).then_some(()).ok_or("throttled".into()));
    assert_eq!(socket.next().unwrap(), "valid");
}

#[test]
fn node_without_a_server_delivers_to_its_own_clients() {
    let mut cluster = Cluster::split();
    start(&cluster, "chat", &["--replicas", "2"]);
    let pods = replicas(&cluster, "chat");
    let mut socket = Socket::open(pods[0], "/room");
    publish(pods[1], "room", "before");
    assert_eq!(socket.next().unwrap(), "before");

    cluster.kill();
    assert_eq!(publish_body(pods[1], &items("room", "offline")), 202);
    assert_eq!(socket.next().unwrap(), "offline");

    // Other nodes may have published meanwhile.
    cluster.start();
    assert_eq!(socket.next(), Err(1013));
    cluster.poll(|| {
        let mut socket = Socket::open(pods[0], "/room");
        let outcome = (publish_body(pods[1], &items("room", "after")), socket.next());
        if outcome == (200, Ok("after".to_owned())) { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
}
