//! Lifecycle hooks. Each hook sends a request to a server Pod, which records it.

use super::checklist::Checklist;
use crate::{linux, manifest::Pod};

/// An HTTP server that appends each query string to `/tmp/requests`.
const SERVER: &str = r"mkdir /tmp/cgi-bin
printf '#!/bin/sh\necho $QUERY_STRING >> /tmp/requests\nprintf \42Content-type: text/plain\\r\\n\\r\\n\42\n' > /tmp/cgi-bin/record
chmod +x /tmp/cgi-bin/record
exec httpd -f -p 8080 -h /tmp";
/// Sleeps, and exits immediately on SIGTERM.
const IDLE: &str = "trap exit TERM; sleep 100000 & wait";

#[test]
fn post_start_and_pre_stop_hooks_run() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("hooks::post_start_and_pre_stop_hooks_run");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let ready = "readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}";
    cluster.apply(&Pod::shell("server", &image, "Always", SERVER).container(ready));
    cluster.wait_for("condition=Ready", "pod/server");

    let server = cluster.field("pod/server", ".status.podIP");
    let exec =
        |what: &str| format!("{{exec: {{command: [wget, -qO-, 'http://{server}:8080/cgi-bin/record?{what}']}}}}");
    let http = |what: &str| format!("{{httpGet: {{host: {server}, port: 8080, path: '/cgi-bin/record?{what}'}}}}");
    let hooks = |start: String, stop: String| format!("lifecycle: {{postStart: {start}, preStop: {stop}}}");

    // preStop hooks are limited by the termination grace period.
    let hooked = Pod::shell("hooked", &image, "Always", IDLE)
        .grace(30)
        .container(hooks(exec("start-exec"), exec("stop-exec")))
        .add_container(
            "http",
            &image,
            format!("command: [sh, -c, '{IDLE}'], {}", hooks(http("start-http"), http("stop-http"))),
        )
        .add_container("wasm", "coracle.local/probe-http:v1", hooks(http("start-wasm"), http("stop-wasm")));
    cluster.apply(&hooked);
    cluster.wait_for("condition=Ready", "pod/hooked");
    let requests = || cluster.kubectl(&["exec", "server", "--", "sort", "/tmp/requests"]);
    let started = requests();
    cluster.kubectl(&["delete", "pod", "hooked", "--timeout=60s"]);

    let stopped = requests();
    for kind in ["exec", "http"] {
        let case = |when: &str| {
            format!(
                "Container Lifecycle Hook when create a pod with lifecycle hook should execute {when} {kind} hook properly"
            )
        };
        checklist.record(&case("poststart"), &started, "start-exec\nstart-http\nstart-wasm\n");
        let all = "start-exec\nstart-http\nstart-wasm\nstop-exec\nstop-http\nstop-wasm\n";
        checklist.record(&case("prestop"), &stopped, all);
    }

    checklist.finish();
}
