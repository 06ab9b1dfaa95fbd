//! Parts of volumes whose names come from variables.

use super::{
    asked::{Asked, ask},
    list::Rows,
};
use crate::linux::{self, pod};

#[test]
fn a_part_of_a_volume_is_named_by_variables() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("sub_paths::a_part_of_a_volume_is_named_by_variables");
    let row = |what: &str| format!("Variable Expansion should {what}");
    let mounts = |expression: &str| {
        format!(
            "volumeMounts: [{{name: work, mountPath: /part, subPathExpr: '{expression}'}}, {{name: work, mountPath: /whole}}]"
        )
    };
    let named = Asked::new("named", "volumes: [{name: work, emptyDir: {}}]").container(
        format!("env: [{{name: NAME, value: foo}}], {}", mounts("$(NAME)")),
        [ask(row("allow substituting values in a volume subpath"), "touch /part/here; ls /whole/foo", "here")],
    );
    named.start(&cluster, &image);

    let volume = "  volumes: [{name: work, emptyDir: {}}]\n";
    let refused = [("backticks", ".."), ("absolute path", "/tmp")];
    for (what, name) in refused {
        let more = format!("    env: [{{name: NAME, value: {name}}}]\n    {}\n{volume}", mounts("$(NAME)"));
        cluster.apply(&pod(&what.replace(' ', "-"), &image, "Never", "true", &more));
    }
    let field = "valueFrom: {fieldRef: {fieldPath: \"metadata.annotations['part']\"}}";
    let more = format!("    env: [{{name: PART, {field}}}]\n    {}\n{volume}", mounts("$(PART)/foo"));
    cluster.apply(&pod("later", &image, "Never", "exec sleep 100000", &more));
    let waits = "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerConfigError";
    for (what, _) in refused {
        let object = format!("pod/{}", what.replace(' ', "-"));
        cluster.wait_for(waits, &object);
        let phase = cluster.field(&object, ".status.phase");
        rows.show(&row(&format!("fail substituting values in a volume subpath with {what}")), phase, "Pending");
    }

    cluster.wait_for(waits, "pod/later");
    cluster.kubectl(&["annotate", "pod/later", "part=own"]);
    cluster.wait_for("condition=Ready", "pod/later");
    let restarts = cluster.field("pod/later", ".status.containerStatuses[0].restartCount");
    rows.show(
        &row("verify that a failing subpath expansion can be modified during the lifecycle of a container"),
        restarts,
        "0",
    );
    let write = ["exec", "later", "--", "sh", "-c", "touch /whole/own/foo/written; ls /part"];
    let written = cluster.kubectl(&write);
    cluster.kubectl(&["annotate", "--overwrite", "pod/later", "part=other"]);
    cluster.kubectl(&["delete", "pod", "later", "--timeout=60s"]);
    rows.show(&row("succeed in writing subpaths in container"), written, "written\n");
    named.hear(&cluster, &mut rows);
    rows.end();
}
