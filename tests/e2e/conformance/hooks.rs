//! Lifecycle hooks, which tell a server that they ran.

use super::list::Rows;
use crate::linux::{self, pod};

/// Writes down what it is asked for.
const SERVER: &str = r"mkdir /tmp/cgi-bin
printf '#!/bin/sh\necho $QUERY_STRING >> /tmp/heard\nprintf \42Content-type: text/plain\\r\\n\\r\\n\42\n' > /tmp/cgi-bin/hear
chmod +x /tmp/cgi-bin/hear
exec httpd -f -p 8080 -h /tmp";
/// Does nothing, and ends as soon as it is told.
const IDLE: &str = "trap exit TERM; sleep 100000 & wait";

#[test]
fn hooks_run_after_the_start_and_before_the_end() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("hooks::hooks_run_after_the_start_and_before_the_end");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let ready = "    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}\n";
    cluster.apply(&pod("server", &image, "Always", SERVER, ready));
    cluster.wait_for("condition=Ready", "pod/server");
    let server = cluster.field("pod/server", ".status.podIP");
    let exec = |what: &str| format!("{{exec: {{command: [wget, -qO-, 'http://{server}:8080/cgi-bin/hear?{what}']}}}}");
    let http = |what: &str| format!("{{httpGet: {{host: {server}, port: 8080, path: '/cgi-bin/hear?{what}'}}}}");
    let hooks = |start: String, stop: String| format!("lifecycle: {{postStart: {start}, preStop: {stop}}}");
    let more = format!(
        "    {}\n  - {{name: http, image: '{image}', command: [sh, -c, '{IDLE}'], {}}}\n  \
         - {{name: wasm, image: 'coracle.local/probe-http:v1', {}}}\n",
        hooks(exec("start-exec"), exec("stop-exec")),
        hooks(http("start-http"), http("stop-http")),
        hooks(http("start-wasm"), http("stop-wasm")),
    );
    // Hooks have no more time than their pod has to end.
    let hooked = pod("hooked", &image, "Always", IDLE, &more);
    cluster.apply(&hooked.replace("terminationGracePeriodSeconds: 1", "terminationGracePeriodSeconds: 30"));
    cluster.wait_for("condition=Ready", "pod/hooked");
    let heard = || cluster.kubectl(&["exec", "server", "--", "sort", "/tmp/heard"]);
    let started = heard();
    cluster.kubectl(&["delete", "pod", "hooked", "--timeout=60s"]);
    let stopped = heard();
    for kind in ["exec", "http"] {
        let row = |when: &str| {
            format!(
                "Container Lifecycle Hook when create a pod with lifecycle hook should execute {when} {kind} hook properly"
            )
        };
        rows.show(&row("poststart"), &started, "start-exec\nstart-http\nstart-wasm\n");
        let all = "start-exec\nstart-http\nstart-wasm\nstop-exec\nstop-http\nstop-wasm\n";
        rows.show(&row("prestop"), &stopped, all);
    }
    rows.end();
}
