//! Container confinement: capabilities, seccomp, devices and namespaces.

use super::*;

const STATUS: &str = "cat /proc/self/status";

/// Includes the inheritable set of CVE-2022-29162.
#[tokio::test(flavor = "multi_thread")]
async fn container_and_exec_have_only_default_privileges() {
    test_support::require_root!();
    let node = Node::new();
    let container = node.start("web", &shell(&format!("{STATUS}; sleep 1000"))).await;
    let own = until("the container has written its output", || {
        Some(node.log("web")).filter(|output| output.contains("nonvoluntary"))
    })
    .await;

    let exec_status = container.exec(vec!["cat".to_owned(), "/proc/self/status".to_owned()], None).await.expect("run");
    let exec_status = String::from_utf8(exec_status.stdout).expect("text");
    let [own, exec_status] = [parse_status(&own), parse_status(&exec_status)];
    // Both have the same capabilities, seccomp mode and user.
    for name in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp", "Uid", "Gid", "Groups"] {
        assert_eq!(own.get(name), exec_status.get(name), "{name}");
    }

    assert_eq!((own["CapInh"], own["Seccomp"], own["Groups"]), ("0000000000000000", "2", "0"));
    assert_eq!((own["CapEff"], own["CapBnd"]), ("00000000a80425fb", "00000000a80425fb"));

    let exec = async |script: &str| {
        let output = container.exec(["sh", "-c", script].map(str::to_owned).to_vec(), None).await.expect("run");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    };
    assert_eq!(exec("ls /proc/1/fd").await, "0\n1\n2\n");

    // The fourth descriptor is the directory being listed.
    assert_eq!(exec("ls /proc/self/fd").await.lines().count(), 4);
    assert_eq!(exec("env | grep -v -e ^PATH= -e ^HOSTNAME= -e ^HOME= -e ^PWD= -e ^SHLVL=").await, "");
    assert!(exec("unshare -m true").await.contains("not permitted"));
    assert!(
        exec("mount -t tmpfs x /etc").await.contains("denied")
            || exec("mount -t tmpfs x /etc").await.contains("not permitted")
    );
    assert_eq!(exec("true & wait; echo it may fork").await, "it may fork\n");

    container.stop(Duration::ZERO).await.expect("stop succeeds");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn security_context_grants_and_drops_privileges() {
    test_support::require_root!();
    let node = Node::new();
    let drop_all = v1::Capability { drop_capabilities: vec!["ALL".to_owned()], ..Default::default() };
    let security = v1::LinuxContainerSecurityContext {
        capabilities: Some(drop_all),
        no_new_privs: true,
        readonly_rootfs: true,
        run_as_user: Some(v1::Int64Value { value: 1000 }),
        supplemental_groups: vec![7],
        masked_paths: vec!["/proc/kcore".to_owned(), "/proc/scsi".to_owned()],
        readonly_paths: vec!["/proc/sys".to_owned()],
        ..Default::default()
    };

    // Merge the streams, because the order between stdout and stderr is undefined.
    let script = format!("exec 2>&1; {STATUS}; echo again > /dev/stdout; touch /x; head -c 1 /proc/kcore | wc -c");
    let (_, output) = node.run("strict", &with_security(shell(&script), security)).await;
    let found = parse_status(&output);
    assert_eq!((found["CapBnd"], found["CapEff"], found["NoNewPrivs"]), ("0000000000000000", "0000000000000000", "1"));
    assert_eq!((found["Uid"].split('\t').next(), found["Groups"], found["Seccomp"]), (Some("1000"), "0 7", "2"));
    assert!(output.contains("Read-only file system") && output.ends_with("\n0"), "{output}");
    assert!(output.contains("\nagain\n"), "/dev/stdout must be writable: {output}");

    let security = v1::LinuxContainerSecurityContext { privileged: true, ..Default::default() };
    let script = format!("{STATUS}; mount -t tmpfs x /etc && echo mounted; ls /dev | wc -l");
    let (_, output) = node.run("privileged", &with_security(shell(&script), security)).await;
    let found = parse_status(&output);
    assert!(output.contains("mounted") && found["Seccomp"] == "0" && found["CapBnd"] > "00000000a80425fb", "{output}");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_devices_are_denied_unless_requested() {
    test_support::require_root!();
    let node = Node::new();
    // 1:11 is /dev/kmsg, which every host has. The streams are merged because their relative order is undefined.
    let script = "exec 2>&1; busybox mknod /log c 1 11 && head -c 1 /log; head -c 4 /dev/zero | wc -c; \
                  echo x > /dev/null && echo ok";
    let (_, output) = node.script("plain", script).await;
    assert!(output.contains("not permitted") && output.ends_with("4\nok"), "{output}");

    let device = v1::Device {
        container_path: "/dev/nothing".to_owned(),
        host_path: "/dev/null".to_owned(),
        permissions: "rw".to_owned(),
    };
    let config = v1::ContainerConfig { devices: vec![device], ..shell("echo x > /dev/nothing && ls /dev/nothing") };
    assert_eq!(node.run("given", &config).await.1, "/dev/nothing");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_shares_only_requested_host_namespaces() {
    let host = |kind: &str| fs::read_link(format!("/proc/self/ns/{kind}")).expect("a link").display().to_string();
    let own = "for kind in pid ipc net mnt; do readlink /proc/self/ns/$kind; done";
    test_support::require_root!();
    let node = Node::new();
    let (_, output) = node.script("own", own).await;
    let seen: Vec<&str> = output.lines().collect();
    assert_eq!(seen[2], host("net"));
    assert!(seen[0] != host("pid") && seen[1] != host("ipc") && seen[3] != host("mnt"), "{output}");

    assert_eq!(
        node.script("same", own).await.1.lines().nth(1),
        Some(seen[1]),
        "a Pod's containers share the IPC namespace"
    );
    node.shut_down().await;

    let all = v1::NamespaceMode::Node as i32;
    let options = v1::NamespaceOption { network: all, pid: all, ipc: all, ..Default::default() };
    let mut sandbox = host_network_sandbox();
    let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(options.clone()), ..Default::default() };
    sandbox.linux = Some(v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() });
    let node = Node::with(sandbox);
    let security = v1::LinuxContainerSecurityContext { namespace_options: Some(options), ..Default::default() };

    // Its background process in the host PID namespace must be killed with it.
    let (_, output) = node.run("hosts", &with_security(shell(&format!("sleep 1000 & {own}")), security)).await;
    let seen: Vec<&str> = output.lines().collect();
    assert_eq!(seen[..3], [host("pid"), host("ipc"), host("net")]);
    node.shut_down().await;
}
