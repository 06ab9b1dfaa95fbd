//! `emptyDir` volumes, on disk and in memory.

use super::{
    check_pod::{CheckPod, check},
    checklist::Checklist,
};
use crate::linux;

#[test]
fn volumes_are_world_writable_and_preserve_file_modes() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("empty_dirs::volumes_are_world_writable_and_preserve_file_modes");
    let mut pod =
        CheckPod::new("empty", "volumes: [{name: default, emptyDir: {}}, {name: tmpfs, emptyDir: {medium: Memory}}]");
    let mounts = "volumeMounts: [{name: default, mountPath: /default}, {name: tmpfs, mountPath: /tmpfs}]";

    let mut first = vec![
        check("EmptyDir volumes volume on default medium should have the correct mode", "stat -c %a /default", "777"),
        check(
            "EmptyDir volumes volume on tmpfs should have the correct mode",
            "stat -c %a /tmpfs; stat -fc %T /tmpfs",
            // Kubernetes leaves the sticky bit of a new tmpfs set.
            "1777 tmpfs",
        ),
    ];

    for (user, id) in [("root", 0), ("non-root", 1001)] {
        let mut checks = std::mem::take(&mut first);
        for medium in ["default", "tmpfs"] {
            for mode in ["644", "666", "777"] {
                let file = format!("/{medium}/{user}-{mode}");
                checks.push(check(
                    format!("EmptyDir volumes should support ({user},0{mode},{medium})"),
                    format!("echo content > {file}; chmod {mode} {file}; file {file}; stat -c %u {file}"),
                    format!("content {mode} {id}"),
                ));
            }
        }
        pod = pod.container(format!("{mounts}, securityContext: {{runAsUser: {id}}}"), checks);
    }

    let case = "EmptyDir volumes pod should support shared volumes between containers";
    let wait = "until [ -s /default/root-644 ]; do sleep 0.1; done; cat /default/root-644";
    pod = pod.container(mounts, [check(case, wait, "content")]);
    pod.start(&cluster, &image);
    pod.verify(&cluster, &mut checklist);
    checklist.finish();
}
