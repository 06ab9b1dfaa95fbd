//! Volume mounts with `subPathExpr`.

use super::{
    check_pod::{CheckPod, check},
    checklist::Checklist,
};
use crate::{linux, manifest::Pod};

#[test]
fn sub_path_expr_expands_variables() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("sub_paths::sub_path_expr_expands_variables");
    let case = |what: &str| format!("Variable Expansion should {what}");

    let mounts = |expression: &str| {
        format!(
            "volumeMounts: [{{name: work, mountPath: /part, subPathExpr: '{expression}'}}, {{name: work, mountPath: /whole}}]"
        )
    };
    let named = CheckPod::new("named", "volumes: [{name: work, emptyDir: {}}]").container(
        format!("env: [{{name: NAME, value: foo}}], {}", mounts("$(NAME)")),
        [check(case("allow substituting values in a volume subpath"), "touch /part/here; ls /whole/foo", "here")],
    );
    named.start(&cluster, &image);

    let pod = |name: &str, script: &str, variable: String, expression: &str| {
        Pod::shell(name, &image, "Never", script)
            .container(format!("env: [{{{variable}}}]"))
            .container(mounts(expression))
            .volume("work", "emptyDir: {}")
    };
    let invalid = [("backticks", ".."), ("absolute path", "/tmp")];
    for (what, name) in invalid {
        cluster.apply(&pod(&what.replace(' ', "-"), "true", format!("name: NAME, value: {name}"), "$(NAME)"));
    }

    let field = "valueFrom: {fieldRef: {fieldPath: \"metadata.annotations['part']\"}}";
    cluster.apply(&pod("later", "exec sleep 100000", format!("name: PART, {field}"), "$(PART)/foo"));
    let config_error = "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerConfigError";
    for (what, _) in invalid {
        let object = format!("pod/{}", what.replace(' ', "-"));
        cluster.wait_for(config_error, &object);
        let phase = cluster.field(&object, ".status.phase");
        checklist.record(&case(&format!("fail substituting values in a volume subpath with {what}")), phase, "Pending");
    }

    cluster.wait_for(config_error, "pod/later");
    cluster.kubectl(&["annotate", "pod/later", "part=own"]);
    cluster.wait_for("condition=Ready", "pod/later");
    let restarts = cluster.field("pod/later", ".status.containerStatuses[0].restartCount");
    checklist.record(
        &case("verify that a failing subpath expansion can be modified during the lifecycle of a container"),
        restarts,
        "0",
    );

    let write = ["exec", "later", "--", "sh", "-c", "touch /whole/own/foo/written; ls /part"];
    let written = cluster.kubectl(&write);
    cluster.kubectl(&["annotate", "--overwrite", "pod/later", "part=other"]);
    cluster.kubectl(&["delete", "pod", "later", "--timeout=60s"]);
    checklist.record(&case("succeed in writing subpaths in container"), written, "written\n");
    named.verify(&cluster, &mut checklist);
    checklist.finish();
}
