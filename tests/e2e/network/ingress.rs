//! The built-in Ingress, as a client outside the cluster sees it.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::lab::{Lab, has_condition, items};
use crate::{
    cluster::{Cluster, coracle, guest},
    poll::TIMEOUT,
};

const WASM_IMAGE: &str = "coracle.local/probe-http:v1";

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn ingress_serves_pods_on_all_nodes() {
    let Some(lab) = Lab::up(2, &[]) else { return };
    lab.import("probe-http.wasm", WASM_IMAGE);
    deploy(&lab);

    port_conflict_is_reported_until_it_ends(&lab);
    requests_follow_host_and_path_rules(&lab);
    allow_list_applies_to_the_clients_own_ip(&lab);
    certificate_is_reloaded(&lab);
    rolling_update_fails_no_request(&lab);

    lab.kubectl(&["delete", "ingress", "web"]);
    for node in 0..2 {
        lab.poll(|| bind(&lab, node, 80).and(bind(&lab, node, 443)));
    }
}

/// Uses the userspace datapath, in which Pods and Services share the host's ports with the proxy.
#[test]
fn run_with_host_creates_and_removes_an_ingress() {
    let cluster = Cluster::up_with(&["--ingress-http-port", "0", "--ingress-https-port", "0"]);
    let run = |arguments: &[&str]| {
        let mut command = coracle();
        command.env("KUBECONFIG", cluster.data().join("admin.kubeconfig"));
        let output = command
            .arg("run")
            .arg(guest("probe-http.wasm"))
            .arg("--detach")
            .args(arguments)
            .output()
            .expect("run coracle");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("valid UTF-8")
    };

    let url = run(&["--host", "app.localhost"]);
    let ports = cluster.kubectl(&[
        "get",
        "ingresses",
        "-o",
        "jsonpath={.items[0].status.loadBalancer.ingress[0].ports[*].port}",
    ]);
    let (port, https_port) = ports.split_once(' ').expect(&ports);
    let port: u16 = port.parse().expect(&ports);
    assert_eq!(url, format!("https://app.localhost:{https_port}\n"));
    let response =
        request((Ipv4Addr::LOCALHOST, port), "POST /", &format!("app.localhost:{port}")).expect_err("a redirect");
    assert!(response.starts_with("HTTP/1.0 308") && response.contains(url.trim()), "{response}");

    cluster.kubectl(&["annotate", "ingresses", "--all", "nginx.ingress.kubernetes.io/ssl-redirect=false"]);
    assert_eq!(cluster.poll(|| request((Ipv4Addr::LOCALHOST, port), "GET /", "app.localhost")), "probe\n");

    let node_port = crate::ports::free_node_port().to_string();
    let arguments = ["--detach", "--node-port", &node_port];
    let output = crate::developer_loop::run(&cluster, &guest("probe-http.wasm"), &arguments).output();
    crate::process::assert_fails(output.expect("run coracle"), "removes the Ingress annotation");
    run(&["--node-port", &node_port, "--yes"]);
    assert_eq!(cluster.kubectl(&["get", "ingresses", "-o", "name"]), "");
}

#[test]
fn ingress_nginx_annotations_take_effect() {
    let port = crate::ports::free_port();
    let cluster = Cluster::up_with(&["--ingress-http-port", &port.to_string(), "--ingress-class-aliases=nginx"]);
    cluster.import("probe-http.wasm", WASM_IMAGE);
    for name in ["stable", "canary"] {
        cluster.kubectl(&[
            "run",
            name,
            "--image",
            WASM_IMAGE,
            &format!("--env=NAME={name}"),
            "--port=8080",
            "--expose",
        ]);
    }
    cluster.kubectl(&["create", "service", "clusterip", "down", "--tcp=8080"]);
    let set_password = |password: &str| {
        let data = json!({"auth": format!("alice:{{PLAIN}}{password}")});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "users"}, "stringData": data});
        cluster.apply(&secret.to_string());
    };
    set_password("one");

    let auth_url = |service: &str, status: u16| format!("auth-url=http://{service}.default.svc:8080/status/{status}");
    for (name, rule, annotations) in [
        ("open", "/*=stable", ""),
        ("secure", "/secure*=stable", "force-ssl-redirect=true"),
        ("moved", "/moved*=stable", "permanent-redirect=https://b.test/new"),
        ("invalid", "/env/INVALID*=stable", "proxy-body-size=large"),
        ("allowed", "/env/ALLOWED*=stable", &auth_url("stable", 200)),
        ("denied", "/env/DENIED*=stable", &auth_url("stable", 403)),
        ("down", "/env/DOWN*=stable", &auth_url("down", 200)),
        ("main", "/app/(.+)*=stable", "rewrite-target=/env/$1 auth-type=basic auth-secret=users"),
        ("canary", "/app/(.+)*=canary", "canary=true canary-by-header=x-canary"),
    ] {
        let annotations =
            annotations.split_whitespace().map(|it| format!("--annotation=nginx.ingress.kubernetes.io/{it}"));
        let options: Vec<String> = annotations.chain([format!("--rule=a.test{rule}:8080")]).collect();
        let options = options.iter().map(String::as_str);
        cluster.kubectl(&["create", "ingress", name, "--class=nginx"].into_iter().chain(options).collect::<Vec<_>>());
    }

    let expect = |path: &str, headers: &str, status: u16, text: &str| {
        cluster.poll(|| {
            let request = format!("GET {path} HTTP/1.0\r\nHost: a.test\r\n{headers}\r\n");
            let response = exchange((Ipv4Addr::LOCALHOST, port), &request)?;
            let is_expected = response.starts_with(&format!("HTTP/1.0 {status}")) && response.contains(text);
            if is_expected { Ok(()) } else { Err(format!("{request}{response}")) }
        });
    };
    let login =
        |password: &str| format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("alice:{password}")));

    // The canary was created last, so all Ingresses are served once it responds.
    expect("/app/NAME", &format!("{}X-Canary: always\r\n", login("one")), 200, "\r\n\r\ncanary");
    expect("/app/NAME", &login("one"), 200, "\r\n\r\nstable");
    expect("/app/NAME", "X-Canary: always\r\n", 401, "Basic realm=");
    expect("/secure/a?b", "", 308, "Location: https://a.test/secure/a?b\r\n");
    expect("/moved/a?b", "", 301, "Location: https://b.test/new\r\n");
    expect("/env/ALLOWED", "", 200, "");
    expect("/env/DENIED", "", 403, "");
    expect("/env/DOWN", "", 500, "");
    expect("/env/INVALID", "", 403, "");
    expect("/env/NAME", "", 200, "\r\n\r\nstable");
    cluster.wait_for_events(&["invalid InvalidAnnotation: requests are rejected, because the annotation \
                               nginx.ingress.kubernetes.io/proxy-body-size is invalid"]);

    set_password("two");
    expect("/app/NAME", &login("one"), 401, "");
    expect("/app/NAME", &login("two"), 200, "\r\n\r\nstable");
}

/// Starts two Deployments whose Pods respond with the variable `VERSION`: `wasm` on `n2`, and `linux` on `n1`.
fn deploy(lab: &Lab) {
    let script = "mkdir /tmp/env; echo -n $VERSION > /tmp/env/VERSION; exec httpd -f -p 8080 -h /tmp";
    let probe = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});
    let wasm = json!({"image": WASM_IMAGE});
    let linux = json!({"image": lab.linux_image(), "command": ["sh", "-c", script], "readinessProbe": probe});

    for (name, node, mut container) in [("wasm", "n2", wasm), ("linux", "n1", linux)] {
        container["name"] = json!("app");
        container["env"] = json!([{"name": "VERSION", "value": format!("{name}-1")}]);
        let pod = json!({"nodeName": node, "terminationGracePeriodSeconds": 3, "containers": [container]});
        let metadata = json!({"name": name});
        let labels = json!({"app": name});
        let deployment = json!({
            "replicas": 2, "selector": {"matchLabels": labels},
            "strategy": {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 0}},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        });
        let service = json!({"selector": labels, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]});
        let objects = json!([
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": deployment},
            {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
        ]);
        lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
    }
    lab.wait_for("condition=Available", "deployment/wasm");
    lab.wait_for("condition=Available", "deployment/linux");
}

fn ingress(tls: &Value) -> String {
    let path = |path: &str, kind: &str, service: &str| json!({"path": path, "pathType": kind, "backend": {"service": {"name": service, "port": {"name": "http"}}}});
    let rules = json!([
        {"host": "wasm.test", "http": {"paths": [path("/", "Prefix", "wasm")]}},
        {"host": "linux.test", "http": {"paths": [path("/", "Prefix", "linux")]}},
        {"host": "*.mixed.test", "http": {"paths": [
            path("/env", "Prefix", "wasm"), path("/env/VERSION", "Exact", "linux"), path("/missing", "Prefix", "missing"),
        ]}},
    ]);
    let spec = json!({"rules": rules, "tls": tls});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": spec})
        .to_string()
}

fn port_conflict_is_reported_until_it_ends(lab: &Lab) {
    let wait_for_state = |addresses: &str, has_conflict: bool| {
        lab.poll(|| {
            let status = lab.field("ingress/web", ".status.loadBalancer.ingress[*].ip");
            let state = (status.as_str(), has_condition(&lab.get(&["node", "n2"]), "HostPortConflict"));
            if state == (addresses, has_conflict) { Ok(()) } else { Err(format!("addresses and conflict: {state:?}")) }
        });
    };

    let web_server = bind(lab, 1, 80).expect("port 80 is free without an Ingress");
    lab.apply(&ingress(&json!([])));
    wait_for_state("192.168.10.1", true);

    drop(web_server);
    wait_for_state("192.168.10.1 192.168.10.2", false);
    assert!(bind(lab, 0, 80).is_err());
    bind(lab, 0, 443).expect("port 443 is free without TLS");
}

fn requests_follow_host_and_path_rules(lab: &Lab) {
    for node in 0..2 {
        let get = |host: &str, path: &str| {
            lab.client.enter(|| request((lab.node(node).ipv4, 80), &format!("GET {path}"), host))
        };

        assert_eq!(lab.poll(|| get("wasm.test", "/env/VERSION")), "wasm-1");
        assert_eq!(lab.poll(|| get("linux.test", "/env/VERSION")), "linux-1");
        assert_eq!(lab.poll(|| get("a.mixed.test", "/env/VERSION")), "linux-1");
        assert_eq!(get("a.mixed.test", "/env/UNSET").as_deref(), Ok(""));
        for (host, path, status) in [
            ("a.mixed.test", "/environment", "404 Not Found: no route"),
            ("a.b.mixed.test", "/env/VERSION", "404 Not Found: no route"),
            ("a.mixed.test", "/missing", "503 Service Unavailable: the backend Service"),
        ] {
            let response = get(host, path).expect_err(path);
            assert!(response.contains(status), "{host}{path}: {response}");
        }

        let headers = get("wasm.test", "/headers").expect("a response");
        assert!(headers.contains("x-forwarded-for: 192.168.10.100\n"), "{headers}");
    }
}

/// The proxy has one socket for both families, on which IPv4 clients have mapped addresses.
fn allow_list_applies_to_the_clients_own_ip(lab: &Lab) {
    let status = |node_ip: String| {
        let options = "-sSg --max-time 10 --noproxy '*' -o /dev/null -w '%{http_code}' -H 'Host: private.test'";
        let forged = format!("-H 'X-Forwarded-For: {}, {}'", lab.client.ipv4, lab.client.ipv6);
        lab.client.try_sh(&format!("curl {options} {forged} http://{node_ip}/"))
    };

    lab.kubectl(&["create", "ingress", "private", "--rule=private.test/*=wasm:80"]);
    for (allowed, expected) in
        [(lab.client.ipv4.to_string(), ["200", "403"]), (lab.client.ipv6.to_string(), ["403", "200"])]
    {
        let annotation = format!("nginx.ingress.kubernetes.io/allowlist-source-range={allowed}");
        lab.kubectl(&["annotate", "--overwrite", "ingress", "private", &annotation]);

        lab.poll(|| {
            let statuses = [status(lab.node(0).ipv4.to_string())?, status(format!("[{}]", lab.node(0).ipv6))?];
            if statuses == expected { Ok(()) } else { Err(format!("{allowed}: {statuses:?}")) }
        });
    }
    lab.kubectl(&["delete", "ingress", "private"]);
}

fn certificate_is_reloaded(lab: &Lab) {
    lab.apply(&ingress(&json!([{"hosts": ["wasm.test"], "secretName": "tls"}])));

    for _ in 0..2 {
        let generated = rcgen::generate_simple_self_signed(["wasm.test".to_owned()]).expect("a certificate");
        let data = json!({"tls.crt": generated.cert.pem(), "tls.key": generated.signing_key.serialize_pem()});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}, "type": "kubernetes.io/tls", "stringData": data});
        lab.apply(&secret.to_string());

        let ca = lab.dir().join("ca.pem");
        fs::write(&ca, generated.cert.pem()).expect("write certificate");
        let curl = format!(
            "curl -fsS --max-time 10 --noproxy '*' --cacert {} --resolve wasm.test:443:{} -w ' %{{http_version}}' https://wasm.test/env/VERSION",
            ca.display(),
            lab.node(1).ipv4
        );
        assert_eq!(lab.poll(|| lab.client.try_sh(&curl)).trim(), "wasm-1 2");
    }
}

/// The Wasm Pods get POST requests, which the proxy must not send twice.
fn rolling_update_fails_no_request(lab: &Lab) {
    let is_done = AtomicBool::new(false);
    let load = |node: usize, request_line: &str, host: &str| {
        lab.client.enter(|| {
            let mut responses = BTreeSet::new();
            while !is_done.load(Ordering::Relaxed) {
                responses.insert(request((lab.node(node).ipv4, 80), request_line, host));
            }
            responses
        })
    };
    let update = || {
        for name in ["wasm", "linux"] {
            lab.kubectl(&["set", "env", &format!("deployment/{name}"), &format!("VERSION={name}-2")]);
        }
        lab.poll(|| {
            let pods = lab.get(&["pods"]);
            let is_new = |pod: &Value| {
                pod["spec"]["containers"][0]["env"][0]["value"].as_str().is_some_and(|v| v.ends_with('2'))
            };
            if items(&pods).iter().all(is_new) { Ok(()) } else { Err("old Pods remain".to_owned()) }
        });
    };

    let responses: BTreeSet<_> = thread::scope(|scope| {
        let targets = [
            (0, "POST /env/VERSION", "wasm.test"),
            (1, "POST /env/VERSION", "wasm.test"),
            (1, "GET /env/VERSION", "linux.test"),
        ];
        let clients = targets.map(|(node, request_line, host)| scope.spawn(move || load(node, request_line, host)));
        // The load also stops if the update panics.
        let updated = scope.spawn(update).join();
        is_done.store(true, Ordering::Relaxed);
        updated.expect("the update completes");
        clients.into_iter().flat_map(|client| client.join().expect("no panic")).collect()
    });

    let expected = ["linux-1", "linux-2", "wasm-1", "wasm-2"].map(|version| Ok(version.to_owned()));
    assert_eq!(responses, BTreeSet::from(expected), "{}", lab.last_logs());
}

fn bind(lab: &Lab, node: usize, port: u16) -> Result<TcpListener, String> {
    lab.node(node)
        .enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
        .map_err(|error| format!("port {port}: {error}"))
}

/// Returns the body of a 200, and otherwise the whole response or the error. HTTP/1.0 avoids chunked encoding.
pub fn request(address: (Ipv4Addr, u16), request_line: &str, host: &str) -> Result<String, String> {
    let response =
        exchange(address, &format!("{request_line} HTTP/1.0\r\nHost: {host}\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n"))?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.0 200") => Ok(body.to_owned()),
        _ => Err(response),
    }
}

/// Sends a request on a new connection, and reads until the connection closes.
fn exchange(address: (Ipv4Addr, u16), request: &str) -> Result<String, String> {
    let attempt = || {
        let mut stream = TcpStream::connect_timeout(&address.into(), TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    attempt().map_err(|error| error.to_string())
}
