//! Preparation and warnings for ServiceAccount.

use apimachinery::meta;
use serde_json::Value;

use crate::{json::for_each_item, kind::Kind};

const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

pub(crate) struct ServiceAccount;

impl Kind for ServiceAccount {
    fn prepare_for_create(&self, object: &mut Value) {
        strip_secret_references(object);
    }

    fn prepare_for_update(&self, _subresource: Option<&str>, new: &mut Value, _old: &Value) {
        strip_secret_references(new);
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        let was_enforced = old.is_some_and(|old| meta::annotation(old, ENFORCE_MOUNTABLE_SECRETS) == Some("true"));
        if !was_enforced && meta::annotation(object, ENFORCE_MOUNTABLE_SECRETS) == Some("true") {
            warnings.push(format!(
                "metadata.annotations[{ENFORCE_MOUNTABLE_SECRETS}]: deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets"
            ));
        }
    }
}

/// Strips every field but `name` from the references in `secrets`.
fn strip_secret_references(object: &mut Value) {
    for_each_item(object, "secrets", |secret| {
        if let Some(fields) = secret.as_object_mut() {
            fields.retain(|name, _| name == "name");
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn secret_references_keep_only_their_name() {
        let mut object = json!({"metadata": {"name": "a"}, "secrets": [{"name": "s", "kind": "Secret"}, {"uid": "u"}]});
        crate::prepare_for_create("", "ServiceAccount", &mut object);
        assert_eq!(object["secrets"], json!([{"name": "s"}, {}]));
    }
}
