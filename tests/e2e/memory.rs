//! A node that starts where no server can be reached runs what it ran before.

use std::{fs, net::SocketAddr};

use crate::{cluster::Cluster, http};

/// A Deployment behind a Service that needs all that a node asks an API server for, and a Pod that leaves a trace when it runs.
fn manifest(folder: &std::path::Path) -> String {
    let (folder, of) = (folder.display(), "accessModes: [ReadWriteOnce], storageClassName: ''");
    format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: settings}}\ndata: {{color: green}}\n---\n\
         apiVersion: v1\nkind: Secret\nmetadata: {{name: keys}}\nstringData: {{key: hidden}}\n---\n\
         apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: disk}}\n\
         spec: {{capacity: {{storage: 1Mi}}, hostPath: {{path: '{folder}'}}, {of}}}\n---\n\
         apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: data}}\n\
         spec: {{resources: {{requests: {{storage: 1Mi}}}}, {of}}}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {{name: once}}\nspec:\n  restartPolicy: OnFailure\n  \
         containers:\n  - {{name: c, image: 'coracle.local/probe:v1', args: [write, /data/ran, x], \
         volumeMounts: [{{name: d, mountPath: /data}}]}}\n  \
         volumes: [{{name: d, persistentVolumeClaim: {{claimName: data}}}}]\n---\n\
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
fn a_node_that_starts_without_a_server_runs_the_pods_that_it_had() {
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let folder = cluster.data().join("disk");
    fs::create_dir(&folder).expect("a folder");
    cluster.apply(&manifest(&folder));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/once");
    cluster.wait_for("condition=Available", "deployment/web");
    let address = cluster.field("service/web", ".spec.clusterIP");
    let service = SocketAddr::new(address.parse().expect("an address"), 8080);
    let all = ["/env/COLOR", "/cat/keys/key", "/cat/data/ran", "/resolve/web.default.svc.cluster.local"];
    let ask = || all.map(|path| http::get_until_ok(service, path).0.body);
    assert_eq!(ask(), ["green", "hidden", "x", &format!("{address}\n")]);
    let token = "/cat/var/run/secrets/kubernetes.io/serviceaccount/token";
    let before = http::get_until_ok(service, token).0.body;

    cluster.kill();
    cluster.shut_down_node();
    fs::write(folder.join("ran"), "before").expect("written");
    // A loss of power takes what the runtime knew: pods are made anew, with other addresses.
    let runtime = cluster.data().join("agent/runtime");
    fs::remove_dir_all(runtime.join("sandboxes")).expect("it is there");
    fs::remove_file(runtime.join("addresses")).expect("it is there");
    cluster.start_agent();
    assert_eq!(ask(), ["green", "hidden", "before", &format!("{address}\n")]);
    assert_eq!(http::get_until_ok(service, token).0.body, before);

    // What the cluster says counts as soon as it can be heard.
    cluster.start();
    let pod = cluster.kubectl(&["get", "pods", "-l", "app=web", "-o", "name"]).trim().to_owned();
    cluster.wait_for("condition=Ready", &pod);
    cluster.kubectl(&["scale", "deployment/web", "--replicas=0"]);
    cluster.wait_for("delete", &pod);
    assert_eq!(cluster.field("pod/once", ".status.phase"), "Succeeded");
    let ran = fs::read_to_string(folder.join("ran")).expect("it is there");
    assert_eq!(ran, "before", "what had ended does not run again");
    assert!(http::get(service, "/").is_err(), "nobody is behind the Service");
}

#[test]
fn what_a_node_has_forgotten_runs_on_until_a_server_says_otherwise() {
    let mut cluster = Cluster::split();
    cluster.import("probe-server.wasm", "coracle.local/probe-server:v1");
    let [known, forgotten, ends] = ["known", "forgotten", "forgotten-and-ends"].map(|name| {
        cluster.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  \
             containers: [{{name: c, image: 'coracle.local/probe-server:v1', ports: [{{containerPort: 8080}}]}}]\n"
        ));
        cluster.wait_for("condition=Ready", &format!("pod/{name}"));
        let address = cluster.field(&format!("pod/{name}"), ".status.podIP");
        let address = SocketAddr::new(address.parse().expect("an address"), 8080);
        http::get_until_ok(address, "/");
        address
    });
    let container = |cluster: &Cluster| cluster.field("pod/forgotten", ".status.containerStatuses[0].containerID");
    let before = container(&cluster);

    cluster.kill();
    cluster.stop_agent();
    let path = cluster.data().join("agent/memory/answers");
    let text = fs::read_to_string(&path).expect("what is remembered");
    assert!(text.contains("\"default/forgotten\""));
    fs::write(&path, text.replace("\"default/forgotten", "\"default/forgottem")).expect("damaged");
    cluster.start_agent();
    // Whoever starts it again knows its pods, as far as they are remembered.
    assert!(http::get(known, "/exit").is_err());
    http::get_until_ok(known, "/");
    assert_eq!(http::get(forgotten, "/").expect("an answer").code, 200);
    // The runtime has listed it as running, and nobody looks after it yet.
    assert!(http::get(ends, "/exit").is_err());
    cluster.start();
    cluster.wait_for("condition=Ready", "pod/forgotten");
    for pod in ["pod/known", "pod/forgotten-and-ends"] {
        cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", pod);
    }
    assert_eq!(container(&cluster), before);
}

#[test]
fn pods_that_outlive_agent_and_server_find_services_and_are_found_at_once() {
    let mut cluster = Cluster::split();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {selector: {app: web}, ports: [{port: 8080}]}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {name: web, labels: {app: web}}\nspec:\n  containers:\n  \
         - name: c\n    image: coracle.local/probe-http:v1\n    ports: [{containerPort: 8080}]\n    \
         readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 86400}\n",
    );
    cluster.wait_for("condition=Ready", "pod/web");
    let at = |object, path| SocketAddr::new(cluster.field(object, path).parse().expect("an address"), 8080);
    let (pod, service) = (at("pod/web", ".status.podIP"), at("service/web", ".spec.clusterIP"));
    http::get_until_ok(service, "/");

    cluster.kill();
    cluster.stop_agent();
    cluster.start_agent();
    // Whoever hears that there is no such name does not ask again.
    let resolved = http::get(pod, "/resolve/web.default.svc.cluster.local").expect("an answer");
    assert_eq!(resolved.body, format!("{}\n", service.ip()));
    // That it was ready is not remembered, and its probe's turn is far.
    http::get_until_ok(service, "/");
}
