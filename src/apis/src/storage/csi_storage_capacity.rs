//! Validation for CSIStorageCapacity, which reports the capacity available to a StorageClass.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    quantity::Quantity,
};
use serde_json::Value;

use crate::{
    checks,
    golang::LABEL_SELECTOR,
    json::{field, has, text},
    kind::Kind,
    labels, metadata,
};

pub(crate) struct CsiStorageCapacity;

impl Kind for CsiStorageCapacity {
    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate(&|name| self.check_name(name), new, errors);
        validate(new, errors);
        let (new_topology, old_topology) = (field(new, "nodeTopology"), field(old, "nodeTopology"));
        if new_topology != old_topology {
            let rendered = LABEL_SELECTOR.render_pointer(new_topology);
            let path = Path::new("nodeTopology");
            errors.push(checks::rendered_error(ErrorKind::Invalid, &path, &rendered, checks::IMMUTABLE));
        }
        checks::immutable_string(errors, &Path::new("storageClassName"), new, old, "storageClassName");
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    labels::check_selector(errors, &Path::new("nodeTopology"), field(object, "nodeTopology"));
    checks::dns_subdomain(errors, &Path::new("storageClassName"), text(object, "storageClassName"));
    for name in ["capacity", "maximumVolumeSize"] {
        if has(object, name)
            && let Ok(quantity) = Quantity::from_json(field(object, name))
            && quantity.sign() < 0
        {
            let detail = "must be greater than or equal to 0";
            errors.push(FieldError::invalid(&Path::new(name), quantity.to_string(), detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn class_and_topology_are_immutable_and_capacity_is_non_negative() {
        let old = json!({"metadata": {"name": "c", "resourceVersion": "1"}, "storageClassName": "s", "nodeTopology": {}, "capacity": "1Gi"});
        assert!(crate::validate_create("storage.k8s.io", "CSIStorageCapacity", &old).is_empty());
        let mut new = old.clone();
        new["capacity"] = "-1".into();
        new["storageClassName"] = "t".into();
        new["nodeTopology"] = json!({"matchLabels": {"a": "b"}});
        assert_eq!(crate::validate_update("storage.k8s.io", "CSIStorageCapacity", None, &new, &old).len(), 3);
    }
}
