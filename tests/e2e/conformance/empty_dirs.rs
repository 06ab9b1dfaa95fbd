//! Volumes that are empty at first, on the node's disk and in memory.

use super::{
    asked::{Asked, ask},
    list::Rows,
};
use crate::linux;

#[test]
fn anybody_may_write_into_an_empty_volume_and_files_keep_their_modes() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("empty_dirs::anybody_may_write_into_an_empty_volume_and_files_keep_their_modes");
    let mut pod =
        Asked::new("empty", "volumes: [{name: default, emptyDir: {}}, {name: tmpfs, emptyDir: {medium: Memory}}]");
    let mounts = "volumeMounts: [{name: default, mountPath: /default}, {name: tmpfs, mountPath: /tmpfs}]";
    let mut first = vec![
        ask("EmptyDir volumes volume on default medium should have the correct mode", "stat -c %a /default", "777"),
        ask(
            "EmptyDir volumes volume on tmpfs should have the correct mode",
            "stat -c %a /tmpfs; stat -fc %T /tmpfs",
            "777 tmpfs",
        ),
    ];
    for (user, id) in [("root", 0), ("non-root", 1001)] {
        let mut asked = std::mem::take(&mut first);
        for medium in ["default", "tmpfs"] {
            for mode in ["644", "666", "777"] {
                let file = format!("/{medium}/{user}-{mode}");
                asked.push(ask(
                    format!("EmptyDir volumes should support ({user},0{mode},{medium})"),
                    format!("echo content > {file}; chmod {mode} {file}; file {file}; stat -c %u {file}"),
                    format!("content {mode} {id}"),
                ));
            }
        }
        pod = pod.container(format!("{mounts}, securityContext: {{runAsUser: {id}}}"), asked);
    }
    let row = "EmptyDir volumes pod should support shared volumes between containers";
    let wait = "until [ -s /default/root-644 ]; do sleep 0.1; done; cat /default/root-644";
    pod = pod.container(mounts, [ask(row, wait, "content")]);
    pod.start(&cluster, &image);
    pod.hear(&cluster, &mut rows);
    rows.end();
}
