//! The `api-approved.kubernetes.io` annotation, which CRDs in the protected `k8s.io` and `kubernetes.io` groups must
//! have.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    gotext, meta,
};
use serde_json::Value;

use crate::json::{field, text};

const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";

/// The approval state that the annotation expresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApprovalState {
    Missing,
    Invalid,
    Approved,
    Unapproved,
}

/// Returns the approval state and its message, or `None` if the CRD's group is not protected.
fn approval(crd: &Value) -> Option<(ApprovalState, String)> {
    let group = text(field(crd, "spec"), "group");
    let is_in_domain =
        |domain: &str| group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    if !is_in_domain("k8s.io") && !is_in_domain("kubernetes.io") {
        return None;
    }

    let annotation = meta::annotation(crd, APPROVAL_ANNOTATION).unwrap_or_default();
    let is_url = annotation.split_once("://").is_some_and(|(scheme, rest)| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic()) && !rest.is_empty() && !rest.starts_with('/')
    });
    let requirement = format!("protected groups must have approval annotation {}", gotext::quote(APPROVAL_ANNOTATION));
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    Some(match annotation {
        "" => (ApprovalState::Missing, format!("{requirement}, {see}")),
        _ if annotation.starts_with("unapproved") => {
            (ApprovalState::Unapproved, format!("not approved: {}", gotext::quote(annotation)))
        }
        _ if is_url => (ApprovalState::Approved, format!("approved in {annotation}")),
        _ => (
            ApprovalState::Invalid,
            format!("{requirement} with either a URL or a reason starting with \"unapproved\", {see}"),
        ),
    })
}

/// Rejects a missing or invalid annotation, unless the old CRD was in the same state.
pub(super) fn check(crd: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    let Some((state, detail)) = approval(crd) else { return };
    if old.and_then(approval).is_some_and(|(old_state, _)| old_state == state) {
        return;
    }

    let path = Path::new("metadata").child("annotations").key(APPROVAL_ANNOTATION);
    match state {
        ApprovalState::Missing => errors.push(FieldError::required(&path, detail)),
        ApprovalState::Invalid => {
            let annotation = meta::annotation(crd, APPROVAL_ANNOTATION).unwrap_or_default();
            errors.push(FieldError::invalid(&path, annotation, detail));
        }
        ApprovalState::Approved | ApprovalState::Unapproved => {}
    }
}

/// Returns the status, reason and message of a CRD's `KubernetesAPIApprovalPolicyConformant` condition, or `None` if
/// its group is not protected.
pub fn approval_condition(crd: &Value) -> Option<(&'static str, &'static str, String)> {
    let (state, message) = approval(crd)?;
    let (status, reason) = match state {
        ApprovalState::Missing => ("False", "MissingAnnotation"),
        ApprovalState::Invalid => ("False", "InvalidAnnotation"),
        ApprovalState::Approved => ("True", "ApprovedAnnotation"),
        ApprovalState::Unapproved => ("False", "UnapprovedAnnotation"),
    };
    Some((status, reason, message))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn protected_groups_require_approval_annotation() {
        let crd = |group: &str, annotation: &str| json!({"metadata": {"annotations": {APPROVAL_ANNOTATION: annotation}}, "spec": {"group": group}});
        let count = |crd: &Value, old: Option<&Value>| {
            let mut errors = ErrorList::new();
            check(crd, old, &mut errors);
            errors.len()
        };
        assert_eq!(count(&crd("a.example", ""), None), 0);
        assert_eq!(count(&crd("myk8s.io", ""), None), 0);

        for (annotation, error_count, reason) in [
            ("", 1, "MissingAnnotation"),
            ("yes", 1, "InvalidAnnotation"),
            ("unapproved, for tests", 0, "UnapprovedAnnotation"),
            ("https://github.com/kubernetes/kubernetes/pull/1", 0, "ApprovedAnnotation"),
        ] {
            let crd = crd("a.k8s.io", annotation);
            assert_eq!(count(&crd, None), error_count, "{annotation}");
            assert_eq!(count(&crd, Some(&crd)), 0);
            assert_eq!(approval_condition(&crd).unwrap().1, reason);
        }
    }
}
