//! Networking between Wasm guests: IPs, ports and DNS.

use std::net::UdpSocket;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn pods_listen_on_same_port_at_own_ips() {
    let node = Node::start().await;
    let image = node.image("tcp-echo").await;
    for name in ["first", "second"] {
        let (sandbox, ip) = node.sandbox(name).await;
        let id = node.run(&sandbox, container(name, &image, &["7000"])).await;
        let address = SocketAddr::new(ip, 7000);
        let mut stream =
            until("the guest listens", || async { TcpStream::connect(cni::dial_address(address)).ok() }).await;
        stream.set_read_timeout(Some(DEADLINE)).expect("a time");
        stream.write_all(name.as_bytes()).expect("write succeeds");
        let mut echo = vec![0; name.len()];
        stream.read_exact(&mut echo).expect("an echo");
        assert_eq!(echo, name.as_bytes());

        let status = node.status(&id).await.expect("a status");
        assert_eq!(node.log(&status), [format!("stdout listening on {address}")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_resolves_and_reaches_service_name() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, server) = node.sandbox("server").await;
    let mut config = container("server", &image, &[]);
    config.annotations.insert(labels::CONTAINER_PORTS.to_owned(), r#"[{"containerPort":80}]"#.to_owned());
    node.run(&sandbox, config).await;

    // A minimal cluster DNS server.
    let dns: IpAddr = node.cidr.replace(".0/24", ".250").parse().expect("an address");
    let socket = UdpSocket::bind(cni::dial_address(SocketAddr::new(dns, 53))).expect("a DNS socket");
    std::thread::spawn(move || serve_dns(&socket, server));

    let mut config = node.sandbox_config("client");
    config.dns_config = Some(v1::DnsConfig {
        servers: vec![dns.to_string()],
        searches: vec!["default.svc.cluster.local".to_owned()],
        options: vec!["ndots:5".to_owned()],
    });

    let sandbox = node.run_sandbox(config).await.expect("a sandbox");
    let client = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;
    node.run(&sandbox, container("client", &image, &[])).await;
    let client = SocketAddr::new(client.parse().expect("an address"), 8080);
    assert_eq!(get(client, "/fetch/http/web/").await, Some((200, "probe\n".to_owned())));
    assert_eq!(get(client, "/resolve/web").await, Some((200, format!("{server}\n"))));
    assert_eq!(get(client, "/resolve/none").await.map(|(code, _)| code), Some(502));
    assert_eq!(get(client, "/fetch/http/localhost:8080/").await, Some((200, "probe\n".to_owned())));

    let (code, output) = get(client, "/fetch/http/web:81/").await.expect("a response");
    assert!(code == 502 && output.contains("ConnectionRefused"), "{output}");

    let names = ["resolve", "web", "none", "web:80", "ALIAS"];
    let mut config = container("wasi-0-3", &node.image("probe-sockets").await, &names);
    std::fs::write(node.path("hosts"), "192.0.2.1 alias\n").expect("a hosts file");
    let host_path = node.path("hosts").to_string_lossy().into_owned();
    config.mounts.push(v1::Mount { container_path: "/etc/hosts".to_owned(), host_path, ..Default::default() });

    let log = node.log(&node.run_to_completion(&sandbox, config).await);
    assert_eq!(log[0], format!("stdout web {server}"));
    assert!(log[1].contains("NameUnresolvable") && log[2].contains("InvalidArgument"), "{log:?}");
    assert_eq!(log[3], "stdout ALIAS 192.0.2.1");
}

#[tokio::test(flavor = "multi_thread")]
async fn sockets_count_against_the_memory_limit_until_closed() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("guest").await;
    let cases: [(&str, &[&str]); 2] =
        [("probe", &["tcp", "udp"]), ("probe-sockets", &["tcp", "udp", "listen-streams", "receive-streams"])];

    for (guest, kinds) in cases {
        let config = container(guest, &node.image(guest).await, &[&["exhaust"], kinds].concat());
        let resources = v1::LinuxContainerResources { memory_limit_in_bytes: 4 << 20, ..Default::default() };

        let log = node.log(&node.run_to_completion(&sandbox, with_resources(config, resources)).await);

        assert_eq!(log.len(), kinds.len(), "{log:?}");
        assert!(log.iter().all(|line| line.ends_with("OutOfMemory, then ok")), "{log:?}");
    }
}

/// Serves DNS for `web.default.svc.cluster.local` only.
pub fn serve_dns(socket: &UdpSocket, address: IpAddr) {
    const NAME: &[u8] = b"\x03web\x07default\x03svc\x07cluster\x05local\0";
    let IpAddr::V4(address) = address else { panic!("pods have IPv4 addresses") };
    let mut buffer = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut buffer) {
        let query = &buffer[..length];
        let known = query.windows(NAME.len()).any(|part| part == NAME);
        let is_a = query[length - 4..] == [0, 1, 0, 1];
        let mut response = query.to_vec();
        // An authoritative response, with NXDOMAIN for unknown names.
        (response[2], response[3]) = (0x85, if known { 0 } else { 3 });

        if known && is_a {
            response[7] = 1;
            response.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]);
            response.extend_from_slice(&address.octets());
        }
        let _ = socket.send_to(&response, from);
    }
}
