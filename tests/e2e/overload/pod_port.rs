//! The HTTP port of a Pod under clients that are too many, too slow or endless.

use std::{
    io::{BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::Duration,
};

use crate::{api::client::Message, cluster::Cluster, http, manifest::Pod, poll::TIMEOUT};

/// About eight instances fit in this.
const SMALL: &str = "16Mi";

/// Starts the Pod `app`.
fn start(guest: &str, memory: &str, pod: impl FnOnce(Pod) -> Pod) -> (Cluster, SocketAddr) {
    let cluster = Cluster::up();
    cluster.import(guest, "coracle.local/probe-http:v1");
    cluster.apply(&pod(Pod::http("app").grace(1).container(format!("resources: {{limits: {{memory: {memory}}}}}"))));
    cluster.wait_for("condition=Ready", "pod/app");

    let address = SocketAddr::new(cluster.field("pod/app", ".status.podIP").parse().expect("an IP"), 8080);
    http::get_until_ok(address, "/");
    (cluster, address)
}

/// The server may close the connection before it has read everything.
fn send(address: SocketAddr, bytes: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    let _ = stream.write_all(bytes.as_bytes());
    stream
}

fn request(address: SocketAddr, path: &str) -> TcpStream {
    send(address, &format!("GET {path} HTTP/1.1\r\nHost: app\r\n\r\n"))
}

fn status(stream: &TcpStream) -> u16 {
    Message::read_head(&mut BufReader::new(stream)).expect("a response").code()
}

#[test]
fn overloaded_app_sheds_requests_and_passes_its_probes() {
    for requests_per_instance in [1, 100] {
        let (cluster, address) = start("probe-http.wasm", "64Mi", |pod| {
            pod.metadata(format!("annotations: {{coracle.dev/requests-per-instance: '{requests_per_instance}'}}"))
                .container(
                    "readinessProbe: {httpGet: {port: 8080, path: /log/probed}, periodSeconds: 1, timeoutSeconds: 20}",
                )
        });
        let probes = || cluster.kubectl(&["logs", "app"]).matches("probed").count();

        // They take all memory and all 256 permits until the end of the test.
        let _clients: Vec<_> = (0..300).map(|_| request(address, "/sleep/600000")).collect();
        let mut waiting = Vec::new();
        cluster.poll(|| {
            waiting.push(request(address, "/sleep/600000"));
            let answered =
                waiting.iter().find(|stream| rustix::io::ioctl_fionread(stream).is_ok_and(|bytes| bytes > 0));
            answered.map(|stream| assert_eq!(status(stream), 503)).ok_or_else(|| "no request was rejected".into())
        });
        let logs = cluster.kubectl(&["logs", "app"]);
        assert!(logs.contains("arrive faster") && !logs.contains("became free"), "{logs}");

        let before = probes();
        cluster.poll(|| if probes() >= before + 3 { Ok(()) } else { Err("the probes wait".into()) });
        assert!(
            !cluster.kubectl(&["logs", "app"]).contains("became free"),
            "the probes waited for the queue to time out"
        );
    }
}

#[test]
fn endless_responses_make_way_for_requests() {
    let (_cluster, address) = start("probe-streams.wasm", SMALL, |pod| pod);
    let first = request(address, "/ticks");
    assert_eq!(status(&first), 200);

    let _others: Vec<_> = (0..20).map(|_| request(address, "/ticks")).collect();
    assert_eq!(status(&request(address, "/")), 200);

    // A stream within the limit stays open.
    assert_eq!(first.take(60).read_to_end(&mut Vec::new()).expect("more ticks"), 60);
}

#[test]
fn stalled_clients_make_way_for_requests() {
    let (_cluster, address) = start("probe-http.wasm", SMALL, |pod| pod);
    let upload = "POST /echo HTTP/1.1\r\nHost: app\r\nContent-Length: 100\r\n\r\npart";
    let _uploads: Vec<_> = (0..12).map(|_| send(address, upload)).collect();
    assert_eq!(status(&request(address, "/")), 200);

    let (_cluster, address) = start("probe-http.wasm", SMALL, |pod| pod);
    let _downloads: Vec<_> = (0..3).map(|_| request(address, "/bytes/7000000")).collect();
    assert_eq!(http::get(address, "/bytes/7000000").expect("a response").body.len(), 7_000_000);
}

#[test]
fn slow_download_continues_while_other_requests_wait() {
    let (_cluster, address) = start("probe-http.wasm", SMALL, |pod| pod);
    let download = send(address, "GET /bytes/7000000 HTTP/1.0\r\n\r\n");
    // A larger receive buffer would acknowledge the data in larger steps.
    rustix::net::sockopt::set_socket_recv_buffer_size(&download, 64 << 10).expect("set the buffer size");
    let mut download = BufReader::new(download);
    assert_eq!(Message::read_head(&mut download).expect("a response").code(), 200);
    let _waiting: Vec<_> = (0..20).map(|_| request(address, "/sleep/600000")).collect();

    // This frees too little of the kernel's send buffer for the server to write more.
    for _ in 0..100 {
        download.read_exact(&mut [0; 10_000]).expect("read a part");
        thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(download.read_to_end(&mut Vec::new()).expect("read the rest"), 6_000_000);
}

#[test]
fn heads_are_limited_in_size_time_and_total_memory() {
    let (cluster, address) = start("probe-http.wasm", SMALL, |pod| pod);
    let head = |cookie_bytes: usize| format!("GET / HTTP/1.1\r\nHost: app\r\nCookie: {}", "x".repeat(cookie_bytes));
    assert_eq!(status(&send(address, &format!("{}\r\n\r\n", head(60_000)))), 200);
    assert_eq!(status(&send(address, &head(72 * 1024 - head(0).len()))), 431);
    assert_eq!(status(&request(address, &"/a".repeat(5000))), 414);

    let mut unfinished = send(address, &head(10));
    assert_eq!(unfinished.read(&mut [0]).expect("the server closes the connection"), 0);

    // 256 connections fill their share of the limit.
    let mut idle = Vec::new();
    cluster.poll(|| {
        idle.extend((0..300).map(|_| send(address, "")));
        let logs = cluster.kubectl(&["logs", "app"]);
        if logs.contains("connections have used up their share") { Ok(()) } else { Err(logs) }
    });
    http::get_until_ok(address, "/");
}
