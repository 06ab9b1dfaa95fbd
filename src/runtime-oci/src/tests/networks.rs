//! Pods with a network namespace, which the caller creates.

use cni::Namespace;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn containers_join_pod_network_and_get_its_hostname() {
    let security = v1::LinuxSandboxSecurityContext {
        namespace_options: Some(v1::NamespaceOption { network: v1::NamespaceMode::Pod as i32, ..namespaces() }),
        ..Default::default()
    };

    let linux = v1::LinuxPodSandboxConfig {
        security_context: Some(security),
        sysctls: [("net.ipv4.ip_default_ttl".to_owned(), "77".to_owned())].into(),
        ..Default::default()
    };
    let config = v1::PodSandboxConfig { linux: Some(linux), hostname: "web-1".to_owned(), ..Default::default() };
    test_support::require_root!();

    let node = Node::with(config);
    let network = Arc::new(Namespace::new().expect("a namespace"));
    node.pod.set_network(network.clone(), [127, 64, 0, 5].into());
    let script = "tail -n +3 /proc/net/dev | grep -c :; hostname; cat /etc/hostname; grep web-1 /etc/hosts; \
               cat /proc/sys/net/ipv4/ip_default_ttl; echo $HOSTNAME";
    let (exit, output) = node.script("asks", script).await;
    assert_eq!(exit.code, 0, "{output}");
    assert_eq!(output, "1\nweb-1\nweb-1\n127.64.0.5 web-1\n77\nweb-1");

    // A restarted runtime recovers the network namespace from the shim.
    let name = |namespace: &Namespace| rustix::fs::fstat(namespace).expect("a file").st_ino;
    let daemon = node.start("daemon", &shell("sleep 1000")).await;
    let next = Node::open(node.dir.clone(), node.sandbox.clone());
    let found = next.pod.reconnect().expect("a network");
    assert_eq!(name(&found), name(&network));

    drop((daemon, found));
    next.shut_down().await;
}
