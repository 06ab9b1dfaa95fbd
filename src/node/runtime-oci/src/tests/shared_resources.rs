//! Pod-level sharing: the PID namespace and resource limits.

use cri::v1::NamespaceMode;

use super::*;
use crate::cgroup::pod::SHIM_MEMORY_BYTES;

pub(super) fn pod(
    options: v1::NamespaceOption,
    resources: Option<v1::LinuxContainerResources>,
) -> v1::PodSandboxConfig {
    let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
    let linux = v1::LinuxPodSandboxConfig { security_context: Some(security), resources, ..Default::default() };
    v1::PodSandboxConfig { linux: Some(linux), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_pid_namespace_exposes_nothing_of_host() {
    let options = v1::NamespaceOption { pid: NamespaceMode::Pod as i32, ..namespaces() };
    test_support::require_root!();
    let node = Node::with(pod(options.clone(), None));

    // A privileged container can inspect every process it sees.
    let shared = |config| {
        let namespace_options = Some(options.clone());
        let security = v1::LinuxContainerSecurityContext { privileged: true, namespace_options, ..Default::default() };
        with_security(config, security)
    };
    let other = node.start("other", &shared(command(&["sleep", "1000"]))).await;
    let script = "cat /proc/[0-9]*/comm | grep -c sleep; cat /proc/1/comm; ls /proc/1/root/ /proc/1/fd | wc -w; \
                  orphan=$(sh -c 'sleep 0.1 >&2 & echo $!'); while [ -e /proc/$orphan ]; do true; done; echo reaped";
    let (_, output) = node.run("looks", &shared(shell(script))).await;

    // The two words are the directory names in the `ls` output.
    assert_eq!(output, "1\npause\n2\nreaped");

    let exec_output =
        other.exec(["sh", "-c", "cat /proc/1/comm"].map(str::to_owned).to_vec(), None).await.expect("run");
    assert_eq!(exec_output.stdout, b"pause\n");
    other.stop(Duration::from_secs(60)).await.expect("it is not PID 1, so SIGTERM stops it");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_pid_limit_is_enforced() {
    let unified = [("pids.max".to_owned(), "12".to_owned())].into();
    let resources = v1::LinuxContainerResources { unified, ..Default::default() };
    test_support::require_root!();
    let node = Node::with(pod(namespaces(), Some(resources)));
    let (exit, output) = node.script("bomb", "exec 2>&1; for number in $(seq 20); do sleep 1000 & done").await;
    assert!(exit.code != 0 && output.contains("can't fork"), "{exit:?} {output}");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_limits_are_enforced_and_updatable() {
    let limits = |mebibytes: i64, cpu_quota: i64| v1::LinuxContainerResources {
        memory_limit_in_bytes: mebibytes << 20,
        cpu_period: 100_000,
        cpu_quota,
        ..Default::default()
    };
    test_support::require_root!();
    let node = Node::with(pod(namespaces(), Some(limits(24, 50_000))));
    // The container has no limit of its own.
    let (exit, _) = node.run("greedy", &command(&["tail", "/dev/zero"])).await;
    assert_eq!((exit.code, exit.reason), (137, "OOMKilled"));

    let shim = node.cgroup().child("pod").child("helper").usage().memory_bytes;
    assert!(shim < SHIM_MEMORY_BYTES.cast_unsigned() / 2, "{shim}");
    node.pod.update(&limits(96, 150_000)).expect("update succeeds");

    // A container's CPU quota may not exceed the Pod's, or it fails to start.
    let allocates = shell("head -c 60000000 /dev/zero | tail -c 60000000 | wc -c");
    let (exit, output) = node.run("grown", &with_resources(allocates, limits(0, 120_000))).await;
    assert_eq!((exit.code, output.as_str()), (0, "60000000"));
    node.shut_down().await;
}
