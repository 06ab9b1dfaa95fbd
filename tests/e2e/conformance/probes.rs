//! Liveness and readiness probes.

use super::checklist::Checklist;
use crate::{cluster::Cluster, linux, manifest::Pod};

fn case(what: &str) -> String {
    format!("Probing container {what}")
}

/// Returns an idle Pod with additional containers from `(name, script, probes)`.
fn with_containers(name: &str, image: &str, list: &[(&str, &str, &str)]) -> Pod {
    list.iter().fold(Pod::shell(name, image, "Always", "exec sleep 100000"), |pod, (name, script, probes)| {
        pod.add_container(name, image, format!("command: {}, {probes}", serde_json::json!(["sh", "-c", script])))
    })
}

fn restarts(cluster: &Cluster, pod: &str, container: &str) -> String {
    cluster.field(pod, &format!(r#".status.containerStatuses[?(@.name=="{container}")].restartCount"#))
}

#[test]
fn only_failing_liveness_probe_restarts_container() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("probes::only_failing_liveness_probe_restarts_container");

    // Each container records its liveness probes and becomes ready after the third.
    let http = r"mkdir /tmp/cgi-bin
printf '#!/bin/sh\necho x >> /tmp/probed\nprintf \42Content-type: text/plain\\r\\n\\r\\n\42\n' > /tmp/cgi-bin/healthz
chmod +x /tmp/cgi-bin/healthz
exec httpd -f -p 8080 -h /tmp";

    let tcp = "exec nc -ll -p 8081 -e sh -c 'echo x >> /tmp/probed'";
    let probed = "periodSeconds: 1}, readinessProbe: {exec: {command: [sh, -c, 'sed -n 3p /tmp/probed | grep x']}, periodSeconds: 1}";
    let exec = "{exec: {command: [sh, -c, 'echo x >> /tmp/probed; cat /tmp/health']}";
    let list = [
        ("http", http, format!("livenessProbe: {{httpGet: {{path: /cgi-bin/healthz, port: 8080}}, {probed}")),
        ("tcp", tcp, format!("livenessProbe: {{tcpSocket: {{port: 8081}}, {probed}")),
        ("exec", "touch /tmp/health; exec sleep 100000", format!("livenessProbe: {exec}, {probed}")),
    ];
    let list = list.each_ref().map(|(name, script, probes)| (*name, *script, probes.as_str()));
    cluster.apply(&with_containers("healthy", &image, &list));
    cluster.wait_for("condition=Ready", "pod/healthy");
    for (container, probe) in [("http", "/healthz http"), ("tcp", "tcp:8080"), ("exec", r#"exec "cat /tmp/health""#)] {
        let case = case(&format!("should *not* be restarted with a {probe} liveness probe"));
        checklist.record(&case, restarts(&cluster, "pod/healthy", container), "0");
    }

    // These containers stay healthy for one second after each start.
    let http = "touch /tmp/healthz; httpd -p 8080 -h /tmp; sleep 1; rm /tmp/healthz; exec sleep 100000";
    let exec = "touch /tmp/health; sleep 1; rm /tmp/health; exec sleep 100000";
    let once = "periodSeconds: 1, failureThreshold: 1, initialDelaySeconds: 1}";
    let list = [
        ("http", http, format!("livenessProbe: {{httpGet: {{path: /healthz, port: 8080}}, {once}")),
        ("exec", exec, format!("livenessProbe: {{exec: {{command: [cat, /tmp/health]}}, {once}")),
    ];
    let list = list.each_ref().map(|(name, script, probes)| (*name, *script, probes.as_str()));
    cluster.apply(&with_containers("sick", &image, &list));

    // The first restart is immediate. The next two follow backoffs of 10 s and 20 s.
    let counts = [1, 2, 3].map(|count| {
        let path = format!(r#"jsonpath={{.status.containerStatuses[?(@.name=="http")].restartCount}}={count}"#);
        cluster.wait_for(&path, "pod/sick");
        restarts(&cluster, "pod/sick", "http")
    });
    checklist.record(&case("should have monotonically increasing restart count"), counts.join(" "), "1 2 3");
    checklist.record(&case("should be restarted with a /healthz http liveness probe"), &counts[0], "1");

    let exec = restarts(&cluster, "pod/sick", "exec").parse().is_ok_and(|count: u32| count > 0);
    let name = case(r#"should be restarted with a exec "cat /tmp/health" liveness probe"#);
    checklist.record(&name, exec.to_string(), "true");
    checklist.finish();
}

#[test]
fn readiness_probe_controls_readiness_without_restarts() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("probes::readiness_probe_controls_readiness_without_restarts");
    let delayed = "readinessProbe: {exec: {command: [\"true\"]}, initialDelaySeconds: 3, periodSeconds: 1}";
    cluster.apply(&Pod::shell("delayed", &image, "Always", "exec sleep 100000").container(delayed));

    // The second container becomes ready once the first has been probed three times.
    let shared = "volumeMounts: [{name: shared, mountPath: /shared}]";
    let fails = "readinessProbe: {exec: {command: [sh, -c, 'echo x >> /shared/probed; exit 1']}, periodSeconds: 1}";
    let counts = "readinessProbe: {exec: {command: [sh, -c, 'sed -n 3p /shared/probed | grep x']}, periodSeconds: 1}";
    let never = with_containers("never", &image, &[("counts", "exec sleep 100000", &format!("{shared}, {counts}"))]);
    cluster.apply(&never.container(shared).container(fails).volume("shared", "emptyDir: {}"));

    cluster.wait_for("condition=Ready", "pod/delayed");
    let started = cluster.field("pod/delayed", ".status.containerStatuses[0].state.running.startedAt");
    let ready = cluster.field("pod/delayed", r#".status.conditions[?(@.type=="Ready")].lastTransitionTime"#);
    let waited = (second_of_day(&ready) + 86400 - second_of_day(&started)) % 86400;
    let actual = format!("{} {}", (3..30).contains(&waited), restarts(&cluster, "pod/delayed", "c"));
    checklist.record(
        &case("with readiness probe should not be ready before initial delay and never restart"),
        actual,
        "true 0",
    );

    cluster.wait_for(r#"jsonpath={.status.containerStatuses[?(@.name=="counts")].ready}=true"#, "pod/never");
    let condition = cluster.field("pod/never", r#".status.conditions[?(@.type=="Ready")].status"#);
    let actual = format!("{condition} {}", restarts(&cluster, "pod/never", "c"));
    checklist.record(
        &case("with readiness probe that fails should never be ready and never restart"),
        actual,
        "False 0",
    );
    checklist.finish();
}

#[test]
fn grpc_liveness_probe_checks_health_service() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("probes::grpc_liveness_probe_checks_health_service");

    // etcd implements the gRPC health service. Debian's build needs the host's C library.
    let files = [("etcd", test_support::tool("etcd")), ("lib", "/lib".into()), ("lib64", "/lib64".into())];
    let mut mounts = String::new();
    let mut volumes = String::new();
    for (name, path) in files.iter().filter(|(_, path)| path.exists()) {
        let kind = if path.is_dir() { "Directory" } else { "File" };
        mounts += &format!("{{name: {name}, mountPath: /{name}, readOnly: true}},");
        volumes += &format!("{{name: {name}, hostPath: {{path: {}, type: {kind}}}}},", path.display());
    }

    let server = "exec /etcd --data-dir /tmp/data --listen-client-urls http://0.0.0.0:2379 \
                  --advertise-client-urls http://localhost:2379";
    let probe =
        |port: u16| format!("livenessProbe: {{grpc: {{port: {port}}}, initialDelaySeconds: 5, periodSeconds: 1}}");
    let fields = format!("{}, volumeMounts: [{mounts}]", probe(2379));
    let wrong = probe(2333);
    let list = [("well", server, fields.as_str()), ("wrong", "exec sleep 100000", wrong.as_str())];
    cluster.apply(&with_containers("grpc", &image, &list).spec(format!("volumes: [{volumes}]")));

    // By the time of this restart, both containers have been probed equally often.
    cluster.wait_for(r#"jsonpath={.status.containerStatuses[?(@.name=="wrong")].restartCount}=1"#, "pod/grpc");
    checklist.record(
        &case("should be restarted with a GRPC liveness probe"),
        restarts(&cluster, "pod/grpc", "wrong"),
        "1",
    );

    checklist.record(
        &case("should *not* be restarted with a GRPC liveness probe"),
        restarts(&cluster, "pod/grpc", "well"),
        "0",
    );
    checklist.finish();
}

/// Returns the seconds since midnight of a timestamp such as `2026-12-22T18:25:59Z`.
fn second_of_day(time: &str) -> u32 {
    let parts = time.get(11..19).expect("valid time").split(':');
    parts.fold(0, |seconds, part| seconds * 60 + part.parse::<u32>().expect("valid number"))
}
