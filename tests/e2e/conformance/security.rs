//! What a container may not do.

use super::{
    asked::{Asked, ask},
    list::Rows,
};
use crate::linux;

#[test]
fn a_container_has_the_rights_that_it_was_given() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("security::a_container_has_the_rights_that_it_was_given");
    let pod = Asked::new("rights", "securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: '1'}]}")
        .container(
            "securityContext: {privileged: false, readOnlyRootFilesystem: false}",
            [
                ask(
                    "Security Context When creating a pod with privileged should run the container as unprivileged when false",
                    "ip link add dummy0 type dummy",
                    "ip: RTNETLINK answers: Operation not permitted",
                ),
                ask(
                    "Security Context When creating a pod with readOnlyRootFilesystem should run the container with writable \
                     rootfs when readOnlyRootFilesystem=false",
                    "echo written > /file; cat /file",
                    "written",
                ),
                ask("Sysctls should support sysctls", "cat /proc/sys/kernel/shm_rmid_forced", "1"),
            ],
        )
        .container(
            "securityContext: {readOnlyRootFilesystem: true}",
            [ask(
                "Kubelet when scheduling a read only busybox container should not write to root filesystem",
                "echo written > /file; ls /file",
                "sh: can't create /file: Read-only file system ls: /file: No such file or directory",
            )],
        )
        .container(
            "securityContext: {runAsUser: 65534}",
            [ask(
                "Security Context When creating a container with runAsUser should run the container with uid 65534",
                "id -u",
                "65534",
            )],
        )
        .container(
            "securityContext: {runAsUser: 1000, allowPrivilegeEscalation: false}",
            [ask(
                "Security Context when creating containers with AllowPrivilegeEscalation should not allow privilege escalation \
                 when false",
                // With it the kernel ignores what would make somebody else of a process.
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
    let why = String::from_utf8_lossy(&output.stderr);
    let named = names.into_iter().filter(|name| why.contains(&format!("Invalid value: \"{name}\"")));
    rows.show("Sysctls should reject invalid sysctls", named.collect::<Vec<_>>().join(" "), "foo- bar..");

    pod.hear(&cluster, &mut rows);
    rows.end();
}

#[test]
fn a_runtime_class_says_what_a_pod_costs_besides_its_containers() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("security::a_runtime_class_says_what_a_pod_costs_besides_its_containers");
    for (name, overhead, row, expected) in [
        (
            "heavy",
            ", overhead: {podFixed: {cpu: 10m, memory: 1Mi}}",
            "RuntimeClass should schedule a Pod requesting a RuntimeClass and initialize its Overhead",
            r#"{"cpu":"10m","memory":"1Mi"}"#,
        ),
        ("light", "", "RuntimeClass should schedule a Pod requesting a RuntimeClass without PodOverhead", ""),
    ] {
        // Whether a node has that handler is another question.
        cluster.apply(&format!(
            "{{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {{name: {name}}}, handler: any{overhead}}}\n---\n\
             {{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, \
             spec: {{runtimeClassName: {name}, containers: [{{name: c, image: '{image}'}}]}}}}"
        ));
        cluster.wait_for("condition=PodScheduled", &format!("pod/{name}"));
        rows.show(row, cluster.field(&format!("pod/{name}"), ".spec.overhead"), expected);
    }
    rows.end();
}
