//! The Pods of the Linux target.

use component_helpers::wasm_only;
use serde_json::{Value, json};

use crate::guards::foreign_fields::merge;

/// The Pod label of the Linux target. Its value is the image's architectures, separated by dots.
pub const LABEL: &str = "coracle.dev/linux";
/// The UID and GID of `nobody`, which every base image has.
pub const USER: u32 = 65534;
/// The architectures that a build supports.
pub const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
/// Most servers exit at once on SIGTERM. It is delayed until the proxies have dropped the Pod and its last requests have ended.
const DRAIN_SECONDS: u32 = 2;
/// The Node label with its architecture.
pub const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";

/// Adds the target's fields to a Pod spec.
pub fn apply(pod: &mut Value, architectures: &[String]) {
    let [spec, container] = fields(architectures);
    merge(pod, &spec);
    merge(&mut pod["containers"][0], &container);
}

/// Returns a Pod template without the fields that [`apply`] has set, so that those of other tools remain.
pub fn without_own_fields(mut template: Value) -> Value {
    let Some(label) = template["metadata"]["labels"][LABEL].as_str() else { return template };
    let own = fields(&Vec::from_iter(label.split('.').map(str::to_owned)));
    for (pointer, own) in ["/spec", "/spec/containers/0"].into_iter().zip(own) {
        if let Some(object) = template.pointer_mut(pointer) {
            subtract(object, &own);
        }
    }
    template
}

/// Whether a Pod template is of the Linux target.
pub fn is_linux_target(template: &Value) -> bool {
    template["metadata"]["labels"][LABEL].is_string()
}

/// Removes the fields of `value` that `other` has too.
fn subtract(value: &mut Value, other: &Value) {
    let Some(fields) = value.as_object_mut() else { return };
    fields.retain(|key, field| {
        let Some(other) = other.get(key) else { return true };
        subtract(field, other);
        field != other && *field != json!({})
    });
}

/// Returns the fields of the Pod spec and of its container. They satisfy the restricted Pod Security profile.
fn fields(architectures: &[String]) -> [Value; 2] {
    let requirements = json!([
        {"key": ARCHITECTURE_LABEL, "operator": "In", "values": architectures},
        {"key": wasm_only::LABEL, "operator": "DoesNotExist"},
    ]);
    let nodes = json!({"nodeSelectorTerms": [{"matchExpressions": requirements}]});
    let pod = json!({
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": nodes}},
        "securityContext": {
            "runAsNonRoot": true,
            "fsGroup": USER,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        // As PID 1, a server without a handler would ignore SIGTERM, and leave zombies.
        "shareProcessNamespace": true,
    });
    let container = json!({
        "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        "lifecycle": {"preStop": {"sleep": {"seconds": DRAIN_SECONDS}}},
    });
    [pod, container]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guards::foreign_fields::carry_over;

    fn template(architecture: &str) -> Value {
        let mut pod = json!({"containers": [{"name": "shop"}]});
        apply(&mut pod, &[architecture.to_owned()]);
        json!({"metadata": {"labels": {LABEL: architecture}}, "spec": pod})
    }

    #[test]
    fn only_the_restrictions_of_other_tools_are_carried_over() {
        let restrict = |mut template: Value| {
            template["spec"]["containers"][0]["securityContext"]["readOnlyRootFilesystem"] = true.into();
            template
        };
        let mut new = template("arm64");

        assert_eq!(carry_over(&without_own_fields(restrict(template("amd64"))), &mut new), ["securityContext"]);
        assert_eq!(new, restrict(template("arm64")));
    }
}
