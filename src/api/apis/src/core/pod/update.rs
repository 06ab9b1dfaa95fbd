//! Validation of Pod updates. Most of the spec is immutable.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fmt::Write as _,
};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    gotext, names,
};
use serde_json::Value;

use super::{affinity::REQUIRED, annotations, scheduling};
use crate::json::{field, has, index_by, int, list, text};

const IMMUTABLE_SPEC_DETAIL: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,\
    `spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),\
    `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Validates the differences between `old` and `new`. The caller validates `new` by itself.
pub(crate) fn check(errors: &mut ErrorList, new: &Value, old: &Value) {
    annotations::check_update(errors, new, old);
    let path = Path::new("spec");
    let new = field(new, "spec");
    let old = field(old, "spec");
    for name in ["containers", "initContainers"] {
        let path = path.child(name);
        if list(new, name).len() != list(old, name).len() {
            errors.push(FieldError::forbidden(&path, "pod updates may not add or remove containers"));
            return;
        }

        for (index, container) in list(new, name).iter().enumerate() {
            let path = path.index(index).child("image");
            let image = text(container, "image");
            if image.is_empty() {
                errors.push(FieldError::required(&path, ""));
            }
            if image.trim() != image {
                errors.push(FieldError::invalid(&path, image, "must not have leading or trailing whitespace"));
            }
        }
    }

    if !check_deadline(errors, &path.child("activeDeadlineSeconds"), new, old) {
        return;
    }

    check_tolerations(errors, &path.child("tolerations"), list(new, "tolerations"), list(old, "tolerations"));
    check_gates(errors, &path.child("schedulingGates"), list(new, "schedulingGates"), list(old, "schedulingGates"));
    if new == old {
        return;
    }

    let mut ignored = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];
    let grace = |spec| int(spec, "terminationGracePeriodSeconds");
    if grace(old).is_some_and(|seconds| seconds < 0) && grace(new) == Some(1) {
        ignored.push("terminationGracePeriodSeconds");
    }

    if !list(old, "schedulingGates").is_empty() {
        check_node_selector(
            errors,
            &path.child("nodeSelector"),
            field(new, "nodeSelector"),
            field(old, "nodeSelector"),
        );
        ignored.push("nodeSelector");
        check_node_affinity(errors, &path.child("affinity").child("nodeAffinity"), new, old);
    }

    let gated = ignored.contains(&"nodeSelector");
    let diff = diff_spec(new, old, &ignored, gated);
    if !diff.is_empty() {
        errors.push(FieldError::forbidden(&path, format!("{IMMUTABLE_SPEC_DETAIL}\n{diff}")));
    }
}

/// `activeDeadlineSeconds` may be set or lowered. Returns whether validation should continue.
fn check_deadline(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value) -> bool {
    let new = int(new, "activeDeadlineSeconds");
    let old = int(old, "activeDeadlineSeconds");
    match (new, old) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            errors.push(FieldError::invalid(path, new, names::range_message(0, i64::from(i32::MAX))));
            false
        }
        (Some(new), Some(old)) if old < new => {
            errors.push(FieldError::invalid(path, new, "must be less than or equal to previous value"));
            false
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            errors.push(FieldError::invalid(path, Value::Null, detail));
            true
        }
        _ => true,
    }
}

fn check_tolerations(errors: &mut ErrorList, path: &Path, new: &[Value], old: &[Value]) {
    let identity = |toleration| ["key", "operator", "value", "effect"].map(|name| text(toleration, name));
    let remaining: HashSet<_> = new.iter().map(identity).collect();
    if old.iter().any(|before| !remaining.contains(&identity(before))) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        errors.push(FieldError::forbidden(path, detail));
        return;
    }
    scheduling::check_tolerations(errors, path, new);
}

fn check_gates(errors: &mut ErrorList, path: &Path, new: &[Value], old: &[Value]) {
    let old_gates = index_by(old, "name");
    let last_indexes: HashMap<&str, usize> = new.iter().map(|gate| text(gate, "name")).zip(0..).collect();
    for (index, gate) in new.iter().enumerate() {
        let name = text(gate, "name");
        if last_indexes[name] == index && !old_gates.contains_key(name) {
            let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            errors.push(FieldError::forbidden(&path.index(index).child("name"), detail));
        }
    }
}

/// A gated Pod may only add to its `nodeSelector`.
fn check_node_selector(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value) {
    if old.as_object().into_iter().flatten().any(|(key, value)| field(new, key) != value) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid(path, new.clone(), detail));
    }
}

fn check_node_affinity(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value) {
    let required = |spec| field(field(field(spec, "affinity"), "nodeAffinity"), REQUIRED);
    let new = required(new);
    let old = required(old);
    if old.is_null() || new == old {
        return;
    }

    let path = path.child(REQUIRED);
    let path = path.child("nodeSelectorTerms");
    let terms = list(new, "nodeSelectorTerms");
    let before = list(old, "nodeSelectorTerms");
    if !before.is_empty() && terms.len() != before.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.push(FieldError::invalid(&path, terms.to_vec(), detail));
        return;
    }

    for (index, (term, before)) in terms.iter().zip(before).enumerate() {
        let is_empty_term =
            |term: &Value| ["matchExpressions", "matchFields"].iter().all(|name| list(term, name).is_empty());
        let only_adds = (!is_empty_term(before) || is_empty_term(term))
            && ["matchExpressions", "matchFields"].into_iter().all(|name| {
                let after = list(term, name);
                let before = list(before, name);
                after.len() >= before.len() && after[..before.len()] == *before
            });
        if !only_adds {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid(&path.index(index), term.clone(), detail));
        }
    }
}

/// Returns a diff of the immutable fields, which is empty if only mutable ones changed.
fn diff_spec(new: &Value, old: &Value, ignored: &[&str], gated: bool) -> String {
    let mut out = String::new();
    for name in all_keys(old, new).into_iter().filter(|name| !ignored.contains(name)) {
        let before = field(old, name);
        let after = field(new, name);
        match name {
            "containers" | "initContainers" => {
                for (index, (before, after)) in list(old, name).iter().zip(list(new, name)).enumerate() {
                    diff_container(&mut out, &format!("spec.{name}[{index}]"), before, after);
                }
            }
            "affinity" if gated => {
                for kind in ["podAffinity", "podAntiAffinity"] {
                    diff_field(&mut out, &format!("spec.affinity.{kind}"), field(before, kind), field(after, kind));
                }
            }
            _ => diff_field(&mut out, &format!("spec.{name}"), before, after),
        }
    }

    out
}

fn diff_container(out: &mut String, path: &str, before: &Value, after: &Value) {
    for name in all_keys(before, after).into_iter().filter(|name| *name != "image") {
        diff_field(out, &format!("{path}.{name}"), field(before, name), field(after, name));
    }
}

/// Returns the union of two objects' keys.
fn all_keys<'a>(one: &'a Value, other: &'a Value) -> BTreeSet<&'a str> {
    [one, other].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys().map(String::as_str)).collect()
}

fn diff_field(out: &mut String, path: &str, before: &Value, after: &Value) {
    if before != after {
        let _ = writeln!(out, "- {path}: {}\n+ {path}: {}", gotext::json(before), gotext::json(after));
    }
}

/// Whether a Pod is the mirror Pod of a static Pod.
pub(crate) fn is_mirror(pod: &Value) -> bool {
    has(field(field(pod, "metadata"), "annotations"), annotations::MIRROR)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn new_gate_is_reported_at_its_last_occurrence(new in vec("[a-d]", 0..8), old in vec("[a-d]", 0..3)) {
            let expected: Vec<String> = (0..new.len())
                .filter(|&index| !new[index + 1..].contains(&new[index]) && !old.contains(&new[index]))
                .map(|index| format!("gates[{index}].name"))
                .collect();

            let gates = |names: &[String]| names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>();
            let mut errors = ErrorList::new();
            check_gates(&mut errors, &Path::new("gates"), &gates(&new), &gates(&old));
            prop_assert_eq!(errors.into_iter().map(|error| error.field).collect::<Vec<_>>(), expected);
        }
    }
}
