//! The offline cache: a node that starts without a reachable API server runs the Pods that it ran before.

use std::{fs, net::SocketAddr};

use crate::{cluster::Cluster, http, manifest::Pod};

/// Returns a Deployment and Service that use every kind of object the node caches, and a one-shot Pod that writes a
/// marker file.
fn manifest(dir: &std::path::Path) -> String {
    let dir = dir.display();
    let access = "accessModes: [ReadWriteOnce], storageClassName: ''";
    let once = Pod::probe("once", &["write", "/data/ran", "x"])
        .restart("OnFailure")
        .data("persistentVolumeClaim: {claimName: data}");
    format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: settings}}\ndata: {{color: green}}\n---\n\
         apiVersion: v1\nkind: Secret\nmetadata: {{name: keys}}\nstringData: {{key: hidden}}\n---\n\
         apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: disk}}\n\
         spec: {{capacity: {{storage: 1Mi}}, hostPath: {{path: '{dir}'}}, {access}}}\n---\n\
         apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: data}}\n\
         spec: {{resources: {{requests: {{storage: 1Mi}}}}, {access}}}\n---\n\
         {once}---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\n\
         spec: {{selector: {{app: web}}, ports: [{{port: 8080}}]}}\n---\n\
         apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n  \
         template:\n    metadata: {{labels: {{app: web}}}}\n    spec:\n      terminationGracePeriodSeconds: 1\n      \
         containers:\n      - name: c\n        image: coracle.local/probe-http:v1\n        ports: [{{containerPort: 8080}}]\n        \
         readinessProbe: {{httpGet: {{path: /, port: 8080}}, periodSeconds: 1}}\n        \
         env: [{{name: COLOR, valueFrom: {{configMapKeyRef: {{name: settings, key: color}}}}}}]\n        \
         volumeMounts: [{{name: k, mountPath: /keys}}, {{name: d, mountPath: /data}}]\n      \
         volumes: [{{name: k, secret: {{secretName: keys}}}}, {{name: d, persistentVolumeClaim: {{claimName: data}}}}]\n"
    )
}

#[test]
fn node_restarts_its_pods_without_a_server() {
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let dir = cluster.data().join("disk");
    fs::create_dir(&dir).expect("create directory");
    cluster.apply(&manifest(&dir));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/once");
    cluster.wait_for("condition=Available", "deployment/web");

    let address = cluster.field("service/web", ".spec.clusterIP");
    let service = SocketAddr::new(address.parse().expect("valid address"), 8080);
    let paths = ["/env/COLOR", "/cat/keys/key", "/cat/data/ran", "/resolve/web.default.svc.cluster.local"];
    let fetch_all = || paths.map(|path| http::get_until_ok(service, path).0.body);
    assert_eq!(fetch_all(), ["green", "hidden", "x", &format!("{address}\n")]);

    let token = "/cat/var/run/secrets/kubernetes.io/serviceaccount/token";
    let before = http::get_until_ok(service, token).0.body;

    cluster.kill();
    cluster.shut_down_node();
    fs::write(dir.join("ran"), "before").expect("write data");

    // Simulate a power loss: without the runtime's state, Pods are re-created with new IPs.
    fs::remove_dir_all(cluster.data().join("agent/runtime/sandboxes")).expect("path exists");
    cluster.start_agent();
    assert_eq!(fetch_all(), ["green", "hidden", "before", &format!("{address}\n")]);
    assert_eq!(http::get_until_ok(service, token).0.body, before);

    // The API server takes precedence over the cache as soon as it is reachable.
    cluster.start();
    let pod = cluster.kubectl(&["get", "pods", "-l", "app=web", "-o", "name"]).trim().to_owned();
    cluster.wait_for("condition=Ready", &pod);
    cluster.poll(|| {
        let is_replaced = http::get_until_ok(service, token).0.body != before;
        is_replaced.then_some(()).ok_or_else(|| "the Pod still has the cached token, which may have expired".to_owned())
    });
    cluster.kubectl(&["scale", "deployment/web", "--replicas=0"]);
    cluster.wait_for("delete", &pod);
    assert_eq!(cluster.field("pod/once", ".status.phase"), "Succeeded");

    let ran = fs::read_to_string(dir.join("ran")).expect("path exists");
    assert_eq!(ran, "before", "a completed Pod must not run again");
    assert!(http::get(service, "/").is_err(), "the Service must have no endpoints");
}

#[test]
fn pods_missing_from_cache_keep_running_until_server_returns() {
    let mut cluster = Cluster::split();
    cluster.import("probe-server.wasm", "coracle.local/probe-server:v1");

    let [cached, uncached, exiting] = ["known", "forgotten", "forgotten-and-ends"].map(|name| {
        cluster.apply(&Pod::http(name).image("coracle.local/probe-server:v1"));
        cluster.wait_for("condition=Ready", &format!("pod/{name}"));
        let address = cluster.field(&format!("pod/{name}"), ".status.podIP");
        let address = SocketAddr::new(address.parse().expect("valid address"), 8080);
        http::get_until_ok(address, "/");
        address
    });

    let container = |cluster: &Cluster| cluster.field("pod/forgotten", ".status.containerStatuses[0].containerID");
    let before = container(&cluster);

    cluster.kill();
    cluster.stop_agent();
    let path = cluster.data().join("agent/memory/answers");
    let text = fs::read_to_string(&path).expect("read offline cache");
    assert!(text.contains("\"default/forgotten\""));
    fs::write(&path, text.replace("\"default/forgotten", "\"default/forgottem")).expect("corrupt offline cache");
    cluster.start_agent();

    // The restarted agent manages the Pods that are still in its cache.
    assert!(http::get(cached, "/exit").is_err());
    http::get_until_ok(cached, "/");
    assert_eq!(http::get(uncached, "/").expect("get response").code, 200);

    // This Pod exits after the runtime listed it as running, while no Pod worker manages it.
    assert!(http::get(exiting, "/exit").is_err());

    cluster.start();
    cluster.wait_for("condition=Ready", "pod/forgotten");
    for pod in ["pod/known", "pod/forgotten-and-ends"] {
        cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", pod);
    }
    assert_eq!(container(&cluster), before);
}

#[test]
fn dns_and_services_work_immediately_after_offline_agent_restart() {
    let mut cluster = Cluster::split();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {selector: {app: web}, ports: [{port: 8080}]}\n",
    );
    let probe = "readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 86400}";
    cluster.apply(&Pod::http("web").metadata("labels: {app: web}").container(probe));

    cluster.wait_for("condition=Ready", "pod/web");
    let address_of = |object, path| SocketAddr::new(cluster.field(object, path).parse().expect("valid address"), 8080);
    let pod = address_of("pod/web", ".status.podIP");
    let service = address_of("service/web", ".spec.clusterIP");
    http::get_until_ok(service, "/");

    cluster.kill();
    cluster.stop_agent();
    cluster.start_agent();
    // Clients do not retry after NXDOMAIN, so the first lookup must succeed.
    let resolved = http::get(pod, "/resolve/web.default.svc.cluster.local").expect("get response");
    assert_eq!(resolved.body, format!("{}\n", service.ip()));
    // Readiness is not cached, and the next periodic probe is a day away.
    http::get_until_ok(service, "/");
}
