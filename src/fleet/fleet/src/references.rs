//! Finds the ConfigMaps and Secrets that the Pods of an object read.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::Manifest;

/// The Secret of `coracle secret` has its app's name and this suffix.
const APP_SECRET_SUFFIX: &str = "-secrets";

/// A reference of a Pod spec to an object in its namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference<'a> {
    /// `ConfigMap` or `Secret`.
    pub kind: &'static str,
    /// The object's name.
    pub name: &'a str,
    /// `None` if the reference is to all keys.
    pub key: Option<&'a str>,
}

impl<'a> Reference<'a> {
    /// Returns the app, if this refers to the Secret of `coracle secret`.
    pub fn app(&self) -> Option<&'a str> {
        self.name.strip_suffix(APP_SECRET_SUFFIX).filter(|_| self.kind == "Secret")
    }
}

/// Returns the references in variables and volumes, wherever `object` has them.
pub fn of(object: &Value) -> BTreeSet<Reference<'_>> {
    let mut found = BTreeSet::new();
    collect(&object["spec"], &mut found);
    found
}

/// Returns the namespace and the name of each app whose secrets one of `objects` reads.
pub fn apps(objects: &[Manifest]) -> BTreeSet<(String, String)> {
    let mut apps = BTreeSet::new();
    for manifest in objects {
        let namespace = manifest.namespace.as_deref().unwrap_or("default");
        apps.extend(
            of(&manifest.object).iter().filter_map(Reference::app).map(|app| (namespace.to_owned(), app.to_owned())),
        );
    }
    apps
}

fn collect<'a>(value: &'a Value, found: &mut BTreeSet<Reference<'a>>) {
    for item in value.as_array().into_iter().flatten() {
        collect(item, found);
    }

    for (field, source) in value.as_object().into_iter().flatten() {
        let kind = match field.as_str() {
            "configMap" | "configMapRef" | "configMapKeyRef" => "ConfigMap",
            "secret" | "secretRef" | "secretKeyRef" => "Secret",
            _ => {
                collect(source, found);
                continue;
            }
        };
        let Some(name) = source["name"].as_str().or(source["secretName"].as_str()) else { continue };

        let items = source["items"].as_array().into_iter().flatten();
        found.extend(items.chain([source]).map(|item| Reference { kind, name, key: item["key"].as_str() }));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variables_and_volumes_are_found_with_their_keys() {
        let container = json!({
            "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "shop-secrets", "key": "A"}}}],
            "envFrom": [{"configMapRef": {"name": "flags"}}],
        });
        let volumes = json!([
            {"secret": {"secretName": "tls", "items": [{"key": "tls.key"}]}},
            {"projected": {"sources": [{"configMap": {"name": "pages"}}]}},
        ]);
        let object = json!({"spec": {"template": {"spec": {"containers": [container], "volumes": volumes}}}});

        let found = Vec::from_iter(of(&object).iter().map(|it| (it.name, it.key, it.app())));
        let expected = [
            ("flags", None, None),
            ("pages", None, None),
            ("shop-secrets", Some("A"), Some("shop")),
            ("tls", None, None),
            ("tls", Some("tls.key"), None),
        ];
        assert_eq!(found, expected);
    }
}
