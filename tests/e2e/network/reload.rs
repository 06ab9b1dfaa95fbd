//! SIGHUP replaces `coracle up` and its runtime without failing a request.

use std::{
    fs,
    io::Write,
    net::{SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::lab::{DUAL_STACK, Kind, Lab, PodSpec};
use crate::{http, poll::TIMEOUT};

const IMAGE: &str = "coracle.local/probe-http:v1";

#[test]
fn reload_fails_no_request_in_the_kernel_datapath() {
    reload_under_load(&DUAL_STACK);
}

#[test]
fn reload_fails_no_request_in_the_userspace_datapath() {
    reload_under_load(&["--datapath", "userspace"]);
}

#[test]
fn invalid_configuration_is_not_reloaded() {
    let Some(mut lab) = Lab::new(1) else { return };
    let config = lab.dir().join("config.yaml");
    fs::write(&config, "max-pods: 7").expect("write file");
    lab.start(&["--config", &config.to_string_lossy()]);

    fs::write(&config, "max-pods: many").expect("write file");
    lab.signal_node(0, Signal::HUP);
    let line = wait_for_log(&lab, "failed to reload");
    assert!(line.contains("max-pods"), "{line}");
    assert_eq!(lab.field("node/n1", ".status.capacity.pods"), "7");

    fs::write(&config, "max-pods: 8").expect("write file");
    lab.signal_node(0, Signal::HUP);
    lab.poll(|| {
        let output = lab.try_kubectl_with(&["get", "node/n1", "-o", "jsonpath={.status.capacity.pods}"], "");
        if output.stdout == b"8" { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn shutdown_during_a_reload_stops_the_pods() {
    let Some(mut lab) = Lab::up(1, &[]) else { return };
    lab.import("probe-http.wasm", IMAGE);
    lab.kubectl(&["run", "web", "--image", IMAGE, "--port=8080", "--expose"]);
    lab.kubectl(&["create", "ingress", "web", "--rule=/*=web:8080"]);
    let ingress = SocketAddr::from((lab.node(0).ipv4, 80));
    lab.node(0).enter(|| http::get_until_ok(ingress, "/"));
    let runtime = runtime_pid(&lab);

    // The reload waits for this request.
    let mut request = lab.node(0).enter(|| TcpStream::connect(ingress)).expect("connect");
    request.write_all(b"GET /sleep/60000 HTTP/1.1\r\nHost: web\r\n\r\n").expect("send request");
    lab.node(0).enter(|| http::get_until_ok(ingress, "/"));
    lab.signal_node(0, Signal::HUP);
    wait_for_log(&lab, "reloading");
    lab.stop_node(0);

    // Unlike its directory, this link does not resolve for a zombie.
    assert!(fs::read_link(format!("/proc/{runtime}/exe")).is_err(), "{}", lab.last_logs());
}

fn reload_under_load(flags: &[&str]) {
    let Some(mut lab) = Lab::new(1) else { return };
    let ca = lab.dir().join("registry-ca");
    fs::write(&ca, "").expect("write file");
    lab.node_flags = vec!["--registry-ca".to_owned(), ca.display().to_string()];
    lab.start(flags);

    lab.import("probe-http.wasm", IMAGE);
    lab.start_pods(&[PodSpec::new("linux", Kind::Linux, 0)]);
    lab.kubectl(&["run", "web", "--image", IMAGE, "--port=8080", "--expose"]);
    lab.kubectl(&["create", "ingress", "web", "--rule=/*=web:8080"]);
    lab.wait_for("condition=Ready", "pod/web");
    let pod = SocketAddr::new(lab.field("pod/web", ".status.podIP").parse().expect("valid IP"), 8080);
    let service = SocketAddr::new(lab.cluster_ip("web"), 8080);
    let ingress = SocketAddr::from((lab.node(0).ipv4, 80));
    let targets = [(pod, "/"), (pod, "/sleep/1500"), (service, "/"), (ingress, "/")];
    for (address, _) in targets {
        lab.node(0).enter(|| http::get_until_ok(address, "/"));
    }

    let is_done = AtomicBool::new(false);
    let deadline = Instant::now() + 2 * TIMEOUT;
    let send_requests = |address, path| {
        while !is_done.load(Ordering::Relaxed) && Instant::now() < deadline {
            let response = http::get(address, path);
            assert!(
                response.as_ref().is_ok_and(|it| it.code == 200),
                "{address}{path}: {response:?}{}",
                lab.last_logs()
            );
            thread::sleep(Duration::from_millis(10));
        }
    };
    thread::scope(|scope| {
        let node = lab.node(0);
        for (address, path) in targets {
            scope.spawn(move || node.enter(|| send_requests(address, path)));
        }

        // The second round hands over descriptors that were inherited themselves.
        for round in 1..=2 {
            fs::write(&ca, "\n".repeat(round)).expect("change a setting of the runtime");
            reload(&lab);
        }
        is_done.store(true, Ordering::Relaxed);
    });

    for pod in ["pod/web", "pod/linux"] {
        lab.poll(|| {
            let output = lab.try_kubectl_with(&["exec", pod, "--", "true"], "");
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
        assert_eq!(lab.field(pod, ".status.containerStatuses[0].restartCount"), "0", "{pod}");
    }
}

/// Returns when the previous runtime has exited.
fn reload(lab: &Lab) {
    let runtime = runtime_pid(lab);
    lab.signal_node(0, Signal::HUP);
    lab.poll(|| fs::read_to_string(format!("/proc/{runtime}/stat")).map_or(Ok(()), Err));
}

fn runtime_pid(lab: &Lab) -> String {
    fs::read_to_string(lab.data(0).join("agent/runtime/runtime.pid")).expect("read PID file").trim().to_owned()
}

/// Returns the node's first log line that contains `text`.
fn wait_for_log(lab: &Lab, text: &str) -> String {
    lab.poll(|| {
        let log = fs::read_to_string(lab.log_path(0)).expect("read log");
        log.lines().find(|line| line.contains(text)).map(str::to_owned).ok_or(format!("no line contains {text:?}"))
    })
}
