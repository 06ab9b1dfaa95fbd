//! Validation and evaluation of SubjectAccessReviews and their local and self variants.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    json::{array_field, str_field},
    names,
    selectors::LabelSelector,
    status::{GroupKind, Status},
};
use auth::{Attributes, Decision, UserInfo};
use serde_json::{Value, json};

use crate::{core::Core, endpoints::Failure, registry::meta};

/// The kind of access review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// SubjectAccessReview: any user.
    Subject,
    /// LocalSubjectAccessReview: any user, within the review's namespace.
    Local,
    /// SelfSubjectAccessReview: the requesting user.
    SelfSubject,
}

/// Authorizes `user` for the reviewed attributes and returns the review's `status`.
///
/// # Errors
/// Returns 422 for an invalid review.
pub async fn evaluate(core: &Core, review: &Value, kind: Kind, user: UserInfo) -> Result<Value, Failure> {
    let errors = check(review, kind);
    if !errors.is_empty() {
        // kube-apiserver reports an empty kind, because its decoded object has none.
        return Err(Box::new(Status::invalid(&GroupKind::new("authorization.k8s.io", ""), "", &errors)));
    }

    let resource = spec_field(review, "resourceAttributes");
    let spec_attributes = resource.or_else(|| spec_field(review, "nonResourceAttributes"));
    let attribute = |field: &str| {
        spec_attributes.map(|spec_attributes| str_field(spec_attributes, field).to_owned()).unwrap_or_default()
    };
    let attributes = Attributes {
        user,
        verb: attribute("verb"),
        api_group: attribute("group"),
        api_version: attribute("version"),
        resource: attribute("resource"),
        subresource: attribute("subresource"),
        name: attribute("name"),
        namespace: attribute("namespace"),
        field_selector: resource.map(field_selector).unwrap_or_default(),
        label_selector: resource.map(label_selector).unwrap_or_default(),
        path: attribute("path"),
        resource_request: resource.is_some(),
    };

    let (allowed, denied, reason) =
        match core.authorizers.decide_async(&attributes, &mut core.authorizers.start()).await {
            Decision::Allow(reason) => (true, false, reason),
            Decision::Deny(reason) => (false, true, reason),
            Decision::NoOpinion(reason) => (false, false, reason),
        };
    let mut status = json!({"allowed": allowed});
    if denied {
        status["denied"] = true.into();
    }
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }

    let ignored = resource.map(ignored_selectors).unwrap_or_default();
    if !ignored.is_empty() {
        status["evaluationError"] = ignored.join("; ").into();
    }
    Ok(status)
}

/// Formats the review's field selector as a query. Invalid requirements are dropped, which widens the request.
fn field_selector(resource: &Value) -> String {
    let escape = |value: &str| value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
    join_requirements(&resource["fieldSelector"], |requirement| {
        let key = Some(str_field(requirement, "key")).filter(|key| !key.contains([',', '=', '!', '\\']))?;
        match (str_field(requirement, "operator"), array_field(requirement, "values")) {
            ("In", [value]) => Some(format!("{key}={}", escape(value.as_str()?))),
            ("NotIn", [value]) => Some(format!("{key}!={}", escape(value.as_str()?))),
            _ => None,
        }
    })
}

/// Like [`field_selector`], for the label selector.
fn label_selector(resource: &Value) -> String {
    join_requirements(&resource["labelSelector"], |requirement| {
        LabelSelector::from_value(&json!({"matchExpressions": [requirement]})).ok().map(|parsed| parsed.to_string())
    })
}

fn join_requirements(selector: &Value, format: impl Fn(&Value) -> Option<String>) -> String {
    match array_field(selector, "requirements") {
        [] => str_field(selector, "rawSelector").to_owned(),
        requirements => requirements.iter().filter_map(format).collect::<Vec<_>>().join(","),
    }
}

fn spec_field<'v>(review: &'v Value, field: &str) -> Option<&'v Value> {
    review.get("spec")?.get(field).filter(|value| !value.is_null())
}

fn check(review: &Value, kind: Kind) -> ErrorList {
    let mut errors = ErrorList::new();
    let spec = Path::new("spec");
    let resource = spec_field(review, "resourceAttributes");
    let non_resource = spec_field(review, "nonResourceAttributes");
    // Upstream prints the internal Go struct, which has no JSON field names.
    let bad_value = non_resource.map_or(
        Value::Null,
        |non_resource| json!({"Path": str_field(non_resource, "path"), "Verb": str_field(non_resource, "verb")}),
    );

    let resource_path = spec.child("resourceAttributes");
    let non_resource_path = spec.child("nonResourceAttributes");
    match (resource, non_resource) {
        (Some(_), Some(_)) => {
            let msg = "cannot be specified in combination with resourceAttributes";
            errors.push(FieldError::invalid(&non_resource_path, bad_value.clone(), msg));
        }
        (None, None) => {
            let msg = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.push(FieldError::invalid(&resource_path, Value::Null, msg));
        }
        _ => {}
    }

    let spec_value = review.get("spec").unwrap_or(&Value::Null);
    if kind != Kind::SelfSubject
        && str_field(spec_value, "user").is_empty()
        && array_field(spec_value, "groups").is_empty()
    {
        errors.push(FieldError::invalid(&spec.child("user"), "", "at least one of user or group must be specified"));
    }

    if let Some(resource) = resource {
        check_selector(&mut errors, &resource_path.child("fieldSelector"), resource.get("fieldSelector"), false);
        check_selector(&mut errors, &resource_path.child("labelSelector"), resource.get("labelSelector"), true);
    }

    check_metadata(&mut errors, review, kind);
    if kind == Kind::Local {
        let namespace = resource.map(|resource| str_field(resource, "namespace"));
        if let Some(namespace) = namespace.filter(|namespace| *namespace != meta::str_field(review, "namespace")) {
            let msg = "must match metadata.namespace";
            errors.push(FieldError::invalid(&resource_path.child("namespace"), namespace, msg));
        }
        if non_resource.is_some() {
            errors.push(FieldError::invalid(&non_resource_path, bad_value, "disallowed on this kind of request"));
        }
    }

    errors
}

/// Reviews are not stored, so `metadata` must be empty, apart from the `managedFields` that the server adds.
fn check_metadata(errors: &mut ErrorList, review: &Value, kind: Kind) {
    let metadata = review.get("metadata").and_then(Value::as_object);
    let is_allowed = |field: &str| field == "managedFields" || (kind == Kind::Local && field == "namespace");
    if metadata.is_some_and(|metadata| metadata.keys().any(|field| !is_allowed(field))) {
        let msg = if kind == Kind::Local { "must be empty except for namespace" } else { "must be empty" };
        errors.push(FieldError::invalid(&Path::new("metadata"), review["metadata"].clone(), msg));
    }
}

fn check_selector(errors: &mut ErrorList, path: &Path, selector: Option<&Value>, is_label_selector: bool) {
    let Some(selector) = selector.filter(|selector| !selector.is_null()) else { return };
    let raw = str_field(selector, "rawSelector");
    let requirements = array_field(selector, "requirements");
    if !raw.is_empty() && !requirements.is_empty() {
        let msg = "may not specified at the same time as requirements";
        errors.push(FieldError::invalid(&path.child("rawSelector"), raw, msg));
    }

    let requirements_path = path.child("requirements");
    if raw.is_empty() && requirements.is_empty() {
        let msg = format!("when {path} is specified, requirements or rawSelector is required");
        errors.push(FieldError::required(&requirements_path, msg));
    }

    for (index, requirement) in requirements.iter().enumerate() {
        let path = requirements_path.index(index);
        let key = str_field(requirement, "key");
        if !is_label_selector && key.is_empty() {
            errors.push(FieldError::required(&path.child("key"), "must be specified"));
        }

        let values = array_field(requirement, "values");
        // Unknown operators are allowed, since the client may be newer than the server.
        match str_field(requirement, "operator") {
            "In" | "NotIn" if values.is_empty() => {
                let msg = "must be specified when `operator` is 'In' or 'NotIn'";
                errors.push(FieldError::required(&path.child("values"), msg));
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let msg = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errors.push(FieldError::forbidden(&path.child("values"), msg));
            }
            _ => {}
        }

        if !is_label_selector {
            continue;
        }

        errors.extend(
            names::is_qualified_name(key).into_iter().map(|msg| FieldError::invalid(&path.child("key"), key, msg)),
        );
        for (index, value) in values.iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            let path = path.child("values").index(index);
            errors.extend(names::is_label_value(value).into_iter().map(|msg| FieldError::invalid(&path, value, msg)));
        }
    }
}

/// Returns an `evaluationError` message for each selector that could not be fully parsed.
fn ignored_selectors(resource: &Value) -> Vec<String> {
    let describe = |field: &str, invalid: usize, total: usize| {
        let how = if invalid < total { "partially ignored" } else { "ignored" };
        (invalid > 0).then(|| format!("spec.resourceAttributes.{field} {how} due to parse error"))
    };

    let count = |field: &str, is_valid: &dyn Fn(&Value) -> bool, parses: &dyn Fn(&str) -> bool| {
        let selector = resource.get(field)?;
        let requirements = array_field(selector, "requirements");
        if requirements.is_empty() {
            return describe(field, usize::from(!parses(str_field(selector, "rawSelector"))), 1);
        }
        describe(field, requirements.iter().filter(|requirement| !is_valid(requirement)).count(), requirements.len())
    };

    let operator = |requirement: &Value| str_field(requirement, "operator").to_owned();
    let fields = count(
        "fieldSelector",
        &|requirement| {
            matches!(operator(requirement).as_str(), "In" | "NotIn") && array_field(requirement, "values").len() == 1
        },
        &|raw| apimachinery::selectors::FieldSelector::parse(raw).is_ok(),
    );

    let labels = count(
        "labelSelector",
        &|requirement| matches!(operator(requirement).as_str(), "In" | "NotIn" | "Exists" | "DoesNotExist"),
        &|raw| LabelSelector::parse(raw).is_ok(),
    );
    fields.into_iter().chain(labels).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(review: &Value, kind: Kind) -> Vec<String> {
        check(review, kind).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn review_requires_one_attribute_set_a_subject_and_empty_metadata() {
        let both = json!({
            "metadata": {"name": "x", "managedFields": []},
            "spec": {"resourceAttributes": {}, "nonResourceAttributes": {"verb": "get", "path": "/x"}},
        });

        assert_eq!(
            errors(&both, Kind::Subject),
            [
                r#"spec.nonResourceAttributes: Invalid value: {"Path":"/x","Verb":"get"}: cannot be specified in combination with resourceAttributes"#,
                r#"spec.user: Invalid value: "": at least one of user or group must be specified"#,
                r#"metadata: Invalid value: {"managedFields":[],"name":"x"}: must be empty"#,
            ]
        );

        let none = json!({"metadata": {}, "spec": {}});
        let expected = "spec.resourceAttributes: Invalid value: null: exactly one of nonResourceAttributes or \
                      resourceAttributes must be specified";
        assert_eq!(errors(&none, Kind::SelfSubject), [expected]);
    }

    #[test]
    fn local_review_is_confined_to_its_namespace() {
        let other_namespace = json!({
            "metadata": {"namespace": "a"},
            "spec": {"user": "u", "resourceAttributes": {"verb": "get", "namespace": "b"}},
        });
        let expected = r#"spec.resourceAttributes.namespace: Invalid value: "b": must match metadata.namespace"#;
        assert_eq!(errors(&other_namespace, Kind::Local), [expected]);
        let path = json!({"metadata": {"namespace": "a"}, "spec": {"user": "u", "nonResourceAttributes": {}}});
        assert_eq!(
            errors(&path, Kind::Local),
            [r#"spec.nonResourceAttributes: Invalid value: {"Path":"","Verb":""}: disallowed on this kind of request"#]
        );
    }

    #[test]
    fn selectors_are_validated_and_parse_errors_reported() {
        let review_with =
            |selector: Value| json!({"spec": {"user": "u", "resourceAttributes": {"labelSelector": selector}}});
        let both = review_with(json!({"rawSelector": "a=b", "requirements": [{"key": "a", "operator": "In"}]}));
        assert_eq!(
            errors(&both, Kind::Subject),
            [
                r#"spec.resourceAttributes.labelSelector.rawSelector: Invalid value: "a=b": may not specified at the same time as requirements"#,
                "spec.resourceAttributes.labelSelector.requirements[0].values: Required value: must be specified when \
                 `operator` is 'In' or 'NotIn'",
            ]
        );

        let unknown = review_with(
            json!({"requirements": [{"key": "a", "operator": "Newer"}, {"key": "b", "operator": "Exists"}]}),
        );
        assert!(errors(&unknown, Kind::Subject).is_empty());
        assert_eq!(
            ignored_selectors(&unknown["spec"]["resourceAttributes"]),
            ["spec.resourceAttributes.labelSelector partially ignored due to parse error"]
        );

        let raw = review_with(json!({"rawSelector": "a in ("}));
        assert_eq!(
            ignored_selectors(&raw["spec"]["resourceAttributes"]),
            ["spec.resourceAttributes.labelSelector ignored due to parse error"]
        );
    }
}
