//! Validation for IPAddress, which records the object that an IP is allocated to.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use serde_json::Value;

use crate::{
    checks,
    golang::{Shape, Struct},
    ip,
    json::{field, text},
    kind::Kind,
};

static PARENT: Struct = Struct(&[
    ("Group", "group", Shape::Str),
    ("Resource", "resource", Shape::Str),
    ("Namespace", "namespace", Shape::Str),
    ("Name", "name", Shape::Str),
]);

pub(crate) struct IpAddress;

impl Kind for IpAddress {
    fn check_name(&self, name: &str) -> Vec<String> {
        let mut errors = ErrorList::new();
        ip::check(&mut errors, &Path::root(), name);
        errors.into_iter().map(|error| error.detail).collect()
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let (path, parent) = (Path::new("spec").child("parentRef"), field(field(object, "spec"), "parentRef"));
        if parent.is_null() {
            errors.push(FieldError::required(&path, ""));
            return;
        }

        let group = text(parent, "group");
        if !group.is_empty() {
            checks::dns_subdomain(errors, &path.child("group"), group);
        }

        for (name, is_required) in [("resource", true), ("name", true), ("namespace", false)] {
            let (path, value) = (path.child(name), text(parent, name));
            if !value.is_empty() {
                checks::invalid(errors, &path, value, names::is_path_segment_name(value));
            } else if is_required {
                errors.push(FieldError::required(&path, ""));
            }
        }
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        self.validate_create(new, errors);
        let render_parent = |object| PARENT.render_pointer(field(field(object, "spec"), "parentRef"));
        let (new_parent, old_parent) = (render_parent(new), render_parent(old));
        if new_parent != old_parent {
            let path = Path::new("spec").child("parentRef");
            errors.push(checks::rendered_error(ErrorKind::Invalid, &path, &new_parent, checks::IMMUTABLE));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn name_must_be_canonical_ip() {
        let count = |name: &str| {
            let spec = json!({"parentRef": {"resource": "services", "name": "s"}});
            let object = json!({"metadata": {"name": name}, "spec": spec});
            crate::validate_create("networking.k8s.io", "IPAddress", &object).len()
        };
        assert_eq!(count("10.0.0.1"), 0);
        assert_eq!(count("2001:db8::1"), 0);
        assert_eq!(count("2001:DB8::1"), 1);
        assert_eq!(count("x"), 1);
    }
}
