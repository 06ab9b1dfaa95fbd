//! Security contexts, sysctls and RuntimeClass overhead.

use super::{
    check_pod::{CheckPod, check},
    checklist::Checklist,
};
use crate::linux;

#[test]
fn security_context_is_enforced() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("security::security_context_is_enforced");

    let pod = CheckPod::new("rights", "securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: '1'}]}")
        .container(
            "securityContext: {privileged: false, readOnlyRootFilesystem: false}",
            [
                check(
                    "Security Context When creating a pod with privileged should run the container as unprivileged when false",
                    "ip link add dummy0 type dummy",
                    "ip: RTNETLINK answers: Operation not permitted",
                ),
                check(
                    "Security Context When creating a pod with readOnlyRootFilesystem should run the container with writable \
                     rootfs when readOnlyRootFilesystem=false",
                    "echo written > /file; cat /file",
                    "written",
                ),
                check("Sysctls should support sysctls", "cat /proc/sys/kernel/shm_rmid_forced", "1"),
            ],
        )
        .container(
            "securityContext: {readOnlyRootFilesystem: true}",
            [check(
                "Kubelet when scheduling a read only busybox container should not write to root filesystem",
                "echo written > /file; ls /file",
                "sh: can't create /file: Read-only file system ls: /file: No such file or directory",
            )],
        )
        .container(
            "securityContext: {runAsUser: 65534}",
            [check(
                "Security Context When creating a container with runAsUser should run the container with uid 65534",
                "id -u",
                "65534",
            )],
        )
        .container(
            "securityContext: {runAsUser: 1000, allowPrivilegeEscalation: false}",
            [check(
                "Security Context when creating containers with AllowPrivilegeEscalation should not allow privilege escalation \
                 when false",
                // With `no_new_privs` the kernel ignores setuid bits and file capabilities.
                "id -u; grep NoNewPrivs /proc/self/status | tr '\\t' ' '",
                "1000 NoNewPrivs: 1",
            )],
        );
    pod.start(&cluster, &image);

    let names = ["foo-", "kernel.shmmax", "safe-and-unsafe", "bar.."];
    let list = names.map(|name| format!("{{name: {name}, value: '1'}}")).join(", ");
    let output = cluster.try_kubectl_with(
        &["apply", "-f", "-"],
        &format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: wrong}}, spec: {{containers: [{{name: c, image: '{image}'}}], \
             securityContext: {{sysctls: [{list}]}}}}}}"
        ),
    );
    let message = String::from_utf8_lossy(&output.stderr);
    let named = names.into_iter().filter(|name| message.contains(&format!("Invalid value: \"{name}\"")));
    checklist.record("Sysctls should reject invalid sysctls", named.collect::<Vec<_>>().join(" "), "foo- bar..");

    pod.verify(&cluster, &mut checklist);
    checklist.finish();
}

#[test]
fn runtime_class_sets_pod_overhead() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("security::runtime_class_sets_pod_overhead");
    for (name, overhead, case, expected) in [
        (
            "heavy",
            ", overhead: {podFixed: {cpu: 10m, memory: 1Mi}}",
            "RuntimeClass should schedule a Pod requesting a RuntimeClass and initialize its Overhead",
            r#"{"cpu":"10m","memory":"1Mi"}"#,
        ),
        ("light", "", "RuntimeClass should schedule a Pod requesting a RuntimeClass without PodOverhead", ""),
    ] {
        // Scheduling does not depend on whether a node has the handler.
        cluster.apply(&format!(
            "{{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {{name: {name}}}, handler: any{overhead}}}\n---\n\
             {{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, \
             spec: {{runtimeClassName: {name}, containers: [{{name: c, image: '{image}'}}]}}}}"
        ));
        cluster.wait_for("condition=PodScheduled", &format!("pod/{name}"));
        checklist.record(case, cluster.field(&format!("pod/{name}"), ".spec.overhead"), expected);
    }

    checklist.finish();
}
