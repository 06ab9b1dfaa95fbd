//! SIGHUP replaces `coracle up` and its runtime without failing a request.

use std::{
    fs,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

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
    let runtime = fs::read_to_string(lab.data(0).join("agent/runtime/runtime.pid")).expect("read PID file");
    lab.signal_node(0, "-HUP");
    lab.poll(|| fs::read_to_string(format!("/proc/{}/stat", runtime.trim())).map_or(Ok(()), Err));
}
