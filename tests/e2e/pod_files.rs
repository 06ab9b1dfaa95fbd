//! Files that containers see: volume ownership, `/etc/hosts` and storage limits. Also covers Pods that a node cannot
//! run.

use crate::{
    cluster::Cluster,
    http,
    linux::{cluster, cluster_with, wait_for_cleanup},
    manifest::Pod,
};

const WAITING: &str = "jsonpath={.status.containerStatuses[0].state.waiting";

#[test]
fn fs_group_host_aliases_image_volumes_and_user_namespaces_work() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.kubectl(&["create", "configmap", "words", "--from-literal=word=hello"]);

    let script = "stat -c '%n %a %g' /data /cache; stat -L -c '%n %a %g' /config/word; \
                  stat -L -c 'token %a %u %g' /var/run/secrets/kubernetes.io/serviceaccount/token; \
                  touch /data/own && stat -c 'own %u %g' /data/own; df -k /cache | awk 'END {print $2}'; \
                  grep remote /etc/hosts; cat /proc/1/comm; \
                  ls /image /part/stat; touch /image/x 2>&1; /part/true 2>&1; exit 0";

    let wasm = "args: [ls, /image], volumeMounts: [{name: image, mountPath: /image}]";
    let pod = Pod::shell("files", &image, "Never", script)
        .volume_at("data", "/data", "emptyDir: {}")
        .volume_at("cache", "/cache", "emptyDir: {medium: Memory, sizeLimit: 1Mi}")
        .volume_at("config", "/config", "configMap: {name: words, defaultMode: 256}")
        .volume_at("image", "/image", format!("image: {{reference: '{image}', pullPolicy: IfNotPresent}}"))
        .mount("name: image, mountPath: /part, subPath: bin")
        .add_container("wasm", "coracle.local/probe:v1", wasm)
        .spec("securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000}")
        .spec("hostAliases: [{ip: 10.1.2.3, hostnames: [foo.remote, bar.remote]}], shareProcessNamespace: true");
    cluster.apply(&pod);
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/files");
    let logs = cluster.kubectl(&["logs", "files", "-c", "c"]);

    let expected = [
        "/data 2777 2000",
        "/cache 3777 2000",
        "/config/word 440 2000",
        "token 640 1000 2000",
        "own 1000 2000",
        "1024",
        "10.1.2.3\tfoo.remote\tbar.remote",
        "pause",
        "/part/stat",
        "",
        "/image:",
        "bin",
        "tmp",
        "touch: /image/x: Read-only file system",
        "sh: /part/true: Permission denied",
    ];
    assert_eq!(logs.lines().collect::<Vec<_>>(), expected);
    assert_eq!(cluster.kubectl(&["logs", "files", "-c", "wasm"]), "bin\ntmp\n");

    let none = "image: {reference: 'localhost:1/none:v1'}";
    cluster.apply(&Pod::shell("without", &image, "Never", "true").volume_at("image", "/image", none));
    cluster.wait_for(&format!("{WAITING}.reason}}=ErrImagePull"), "pod/without");

    let with_own_users = |pod: Pod| pod.spec("hostUsers: false").volume_at("data", "/data", "emptyDir: {}");
    let script = "awk '{print $1, $3}' /proc/self/uid_map; touch /data/own; stat -L -c '%u %g' /data/own /etc/hosts \
                  /var/run/secrets/kubernetes.io/serviceaccount/token; awk '{exit ($2 < 65536)}' /proc/self/uid_map";
    cluster.apply(&with_own_users(Pod::shell("users", &image, "Never", script)));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/users");
    assert_eq!(cluster.kubectl(&["logs", "users"]), "0 65536\n0 0\n0 0\n0 0\n");

    cluster.apply(&with_own_users(Pod::command("unstartable", &image, "Never", &["missing", "-c", ""])));
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/unstartable");
    let metrics = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node/proxy/metrics"]);
    for series in [
        "kubelet_started_user_namespaced_pods_total 2",
        "kubelet_started_user_namespaced_pods_errors_total 1",
        r#"kubelet_terminated_containers_total{container_type="container",exit_code="0",reason="Completed"} 3"#,
    ] {
        assert!(metrics.lines().any(|line| line == series), "{series} is not in\n{metrics}");
    }

    let feature_path = "jsonpath={.items[0].status.runtimeHandlers[0].features.userNamespaces}";
    assert_eq!(cluster.kubectl(&["get", "nodes", "-o", feature_path]), "true");
    cluster.kubectl(&["delete", "pod", "--all", "--timeout=60s"]);
    wait_for_cleanup(&cluster);
}

#[test]
fn pod_exceeding_ephemeral_storage_limit_is_evicted() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    let script = "head -c 3000000 /dev/zero > /data/file; exec sleep 100000";
    cluster.apply(&Pod::shell("p", &image, "Always", script).volume_at("data", "/data", "emptyDir: {sizeLimit: 1Mi}"));
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/p");
    let status = ["reason", "message"].map(|field| cluster.field("pod/p", &format!(".status.{field}")));
    assert_eq!(status, ["Evicted", "Usage of EmptyDir volume \"data\" exceeds the limit \"1Mi\". "]);

    let limit = "resources: {limits: {ephemeral-storage: 1Mi}}";
    cluster.apply(
        &Pod::shell("own", &image, "Always", "head -c 3000000 /dev/zero > /tmp/file; exec sleep 100000")
            .container(limit),
    );
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/own");
    let status = ["reason", "message"].map(|field| cluster.field("pod/own", &format!(".status.{field}")));
    let message = "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. ";
    assert_eq!(status, ["Evicted", message]);
}

#[test]
fn wasm_pod_resolves_host_aliases_and_unsafe_sysctl_is_rejected() {
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");

    cluster.apply(&Pod::http("named").spec("hostAliases: [{ip: 10.1.2.3, hostnames: [foo.remote]}]"));
    cluster.apply(&Pod::http("greedy").spec("securityContext: {sysctls: [{name: kernel.msgmax, value: '65536'}]}"));
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/greedy");

    let status = ["reason", "message"].map(|field| cluster.field("pod/greedy", &format!(".status.{field}")));
    let message = "forbidden sysctl: \"kernel.msgmax\" not allowlisted";
    assert_eq!(status, ["SysctlForbidden".to_owned(), format!("Pod was rejected: {message}")]);
    cluster.wait_for_events(&[&format!("greedy SysctlForbidden: {message}")]);

    cluster.wait_for("condition=Ready", "pod/named");
    let address = format!("{}:8080", cluster.field("pod/named", ".status.podIP")).parse().expect("valid address");
    assert_eq!(http::get_until_ok(address, "/resolve/foo.remote").0.body, "10.1.2.3\n");
    assert!(http::get_until_ok(address, "/cat/etc/hosts").0.body.starts_with("# Kubernetes-managed hosts file.\n"));
}

#[test]
fn missing_cgroups_disable_only_linux_containers() {
    test_support::require_root!();
    for (script, cause) in [
        ("umount -l /sys/fs/cgroup/* /sys/fs/cgroup 2>/dev/null", "no cgroups are mounted"),
        (
            "for place in /sys/fs/cgroup /sys/fs/cgroup/*; do mount -o remount,bind,ro $place 2>/dev/null; done",
            "Read-only",
        ),
    ] {
        let (cluster, image) = cluster_with(|arguments| Cluster::up_after_script(script, arguments));
        cluster.import("probe.wasm", "coracle.local/probe:v1");
        cluster.apply(&Pod::shell("linux", &image, "Never", "true"));
        cluster.apply(&Pod::command("wasm", "coracle.local/probe:v1", "Never", &["probe", "env"]));
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/wasm");
        cluster.wait_for(&format!("{WAITING}.reason}}=CreateContainerError"), "pod/linux");
        let message = cluster.field("pod/linux", ".status.containerStatuses[0].state.waiting.message");
        assert!(message.starts_with("this node cannot run Linux containers") && message.contains(cause), "{message}");
    }
}
