//! Validation for RuntimeClass.

use std::collections::{BTreeSet, HashSet};

use apimachinery::field::{ErrorKind, ErrorList, Path};
use serde_json::{Value, json};

use crate::{
    checks,
    core::pod::{resources, scheduling},
    golang::{Shape, Struct},
    json::{field, has, list, non_null, text},
    kind::Kind,
    labels,
};

static TOLERATION: Struct = Struct(&[
    ("Key", "key", Shape::Str),
    ("Operator", "operator", Shape::Str),
    ("Value", "value", Shape::Str),
    ("Effect", "effect", Shape::Str),
    ("TolerationSeconds", "tolerationSeconds", Shape::Any),
]);

pub(crate) struct RuntimeClass;

impl Kind for RuntimeClass {
    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        validate(new, errors);
        checks::immutable_string(errors, &Path::new("handler"), new, old, "handler");
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("handler");
    let handler = text(object, "handler");
    if checks::required(errors, &path, handler) {
        checks::dns_label(errors, &path, handler);
    }

    if let Some(fixed) = non_null(field(object, "overhead"), "podFixed") {
        let path = Path::new("overhead").child("podFixed");
        let limits = json!({"limits": fixed});
        resources::check(errors, &path, &limits, &BTreeSet::new(), resources::check_container_name);
    }

    if has(object, "scheduling") {
        let path = Path::new("scheduling");
        let scheduling = field(object, "scheduling");
        labels::check(errors, &path.child("nodeSelector"), field(scheduling, "nodeSelector"));
        let path = path.child("tolerations");
        let tolerations = list(scheduling, "tolerations");
        scheduling::check_tolerations(errors, &path, tolerations);

        let mut seen = HashSet::new();
        for (index, toleration) in tolerations.iter().enumerate() {
            if !seen.insert(toleration) {
                errors.push(checks::rendered_error(
                    ErrorKind::Duplicate,
                    &path.index(index),
                    &TOLERATION.render(toleration),
                    "",
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_overhead_and_tolerations_are_validated() {
        let errors_for = |object: Value| {
            let errors = crate::validate_create("node.k8s.io", "RuntimeClass", &object);
            errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect::<Vec<_>>()
        };
        let mut object = json!({"metadata": {"name": "r"}, "handler": "wasm", "overhead": {"podFixed": {"cpu": "1m"}}});
        assert!(errors_for(object.clone()).is_empty());

        object["overhead"]["podFixed"] = json!({"x": "1"});
        object["handler"] = "A b".into();
        assert_eq!(errors_for(object)[0], "handler: Invalid value");

        let tolerations = json!([{"operator": "Exists"}, {"operator": "Exists"}]);
        let object = json!({"metadata": {"name": "r"}, "handler": "w", "scheduling": {"tolerations": tolerations}});
        assert_eq!(errors_for(object), ["scheduling.tolerations[1]: Duplicate value"]);
    }
}
