//! Builds the paths and operations of an OpenAPI document.

use serde_json::{Map, Value, json};

use super::{ResourceSpec, SpecVersion};
use crate::kinds::GroupVersionKind;

const PATCH_TYPES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

// The query parameters of each kind of operation.
const LIST_PARAMS: &[&str] = &[
    "allowWatchBookmarks",
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
    "watch",
];
const WRITE_PARAMS: &[&str] = &["dryRun", "fieldManager", "fieldValidation"];
const PATCH_PARAMS: &[&str] = &["dryRun", "fieldManager", "fieldValidation", "force"];
const DELETE_PARAMS: &[&str] = &["dryRun", "gracePeriodSeconds", "orphanDependents", "propagationPolicy"];

/// Adds the paths of a resource. `object` is the name of its kind's definition.
pub(super) fn add(spec_version: SpecVersion, resource: &ResourceSpec, object: &str, paths: &mut Map<String, Value>) {
    let info = &resource.info;
    let base = info.base_path();
    let list = object
        .rsplit_once('.')
        .map_or_else(|| resource.list_kind.clone(), |(package, _)| format!("{package}.{}", resource.list_kind));
    let scope = if info.namespaced { "/namespaces/{namespace}" } else { "" };
    let collection = format!("{base}{scope}/{}", info.resource);
    let kind = info.gvk();
    let builder = PathBuilder { spec_version, kind: &kind, resource };
    let status = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";

    let mut item = builder.item(info.namespaced, false);
    for (verb, method, action, query, response) in [
        ("list", "get", "list", LIST_PARAMS, list.as_str()),
        ("create", "post", "post", WRITE_PARAMS, object),
        ("deletecollection", "delete", "deletecollection", DELETE_PARAMS, status),
    ] {
        if info.has_verb(verb) {
            item.insert(method.into(), builder.operation(action, query, response, ""));
        }
    }

    paths.insert(collection.clone(), item.into());
    if info.namespaced && info.has_verb("list") {
        let mut item = builder.item(false, false);
        item.insert("get".into(), builder.operation("list", LIST_PARAMS, &list, ""));
        paths.insert(format!("{base}/{}", info.resource), item.into());
    }

    let object_item = |verbs: &[String], builder: &PathBuilder<'_>, object: &str, sub: &str| {
        let mut item = builder.item(info.namespaced, true);
        for (verb, method, action, query) in [
            ("get", "get", "get", &[][..]),
            ("update", "put", "put", WRITE_PARAMS),
            ("create", "post", "post", WRITE_PARAMS),
            ("patch", "patch", "patch", PATCH_PARAMS),
            ("delete", "delete", "delete", DELETE_PARAMS),
        ] {
            if verbs.iter().any(|supported| supported == verb) && (verb != "create" || !sub.is_empty()) {
                let response = if verb == "delete" { status } else { object };
                item.insert(method.into(), builder.operation(action, query, response, sub));
            }
        }

        item
    };
    if ["get", "update", "patch", "delete"].iter().any(|verb| info.has_verb(verb)) {
        paths.insert(format!("{collection}/{{name}}"), object_item(&info.verbs, &builder, object, "").into());
    }

    for sub in &info.subresources {
        let kind = info.subresource_gvk(sub);
        let name = super::definition_name(&kind.group, &kind.version, &kind.kind);
        let has_definition = kind == info.gvk() || crate::schema::builtin::named(&name).is_some();
        let builder = PathBuilder { spec_version, kind: &kind, resource };
        let object = if has_definition { name.as_str() } else { "" };
        paths.insert(
            format!("{collection}/{{name}}/{}", sub.name),
            object_item(&sub.verbs, &builder, object, &sub.name).into(),
        );
    }
}

struct PathBuilder<'a> {
    spec_version: SpecVersion,
    kind: &'a GroupVersionKind,
    resource: &'a ResourceSpec,
}

impl PathBuilder<'_> {
    /// Builds a path item with the path parameters that all its operations share.
    fn item(&self, namespace: bool, name: bool) -> Map<String, Value> {
        let mut parameters = Vec::new();
        for (present, parameter) in [(name, "name"), (namespace, "namespace")] {
            if present {
                parameters.push(self.parameter(parameter, "path"));
            }
        }

        let mut item = Map::new();
        // Go omits an empty list, so a document with one would not survive a round trip through its types.
        if !parameters.is_empty() {
            item.insert("parameters".to_owned(), parameters.into());
        }
        item
    }

    fn parameter(&self, name: &str, location: &str) -> Value {
        let kind = match name {
            "allowWatchBookmarks" | "force" | "orphanDependents" | "sendInitialEvents" | "watch" => "boolean",
            "gracePeriodSeconds" | "limit" | "timeoutSeconds" => "integer",
            _ => "string",
        };
        let mut parameter = json!({"name": name, "in": location});
        match self.spec_version {
            SpecVersion::V2 => parameter["type"] = kind.into(),
            SpecVersion::V3 => parameter["schema"] = json!({"type": kind}),
        }

        if location == "path" {
            parameter["required"] = true.into();
        }
        parameter
    }

    fn operation(&self, action: &str, query: &[&str], response: &str, sub: &str) -> Value {
        let info = &self.resource.info;
        let schema = if response.is_empty() {
            json!({"type": "string"})
        } else {
            json!({"$ref": self.spec_version.reference(response)})
        };

        let mut parameters: Vec<Value> = query.iter().map(|name| self.parameter(name, "query")).collect();
        let content = |types: &[&str], schema: &Value| -> Value {
            types.iter().map(|media| ((*media).to_owned(), json!({"schema": schema}))).collect::<Map<_, _>>().into()
        };
        let any = json!({"type": "object"});
        let body = match action {
            "post" | "put" => Some((&["*/*"][..], schema.clone())),
            // Custom resources do not support strategic merge patch. Clients choose the patch type from this list.
            "patch" if self.resource.custom.is_some() => Some((&PATCH_TYPES[..PATCH_TYPES.len() - 1], any)),
            "patch" => Some((PATCH_TYPES, any)),
            _ => None,
        };

        let mut operation = json!({
            "description": format!("{action} {}{}{sub}", info.resource, if sub.is_empty() { "" } else { "/" }),
            "operationId": format!("{action}_{}_{}_{}{sub}", info.group, info.version, info.resource),
            "tags": [if info.group.is_empty() { "core".to_owned() } else { format!("{}_{}", info.group, info.version) }],
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": {
                "group": self.kind.group, "version": self.kind.version, "kind": self.kind.kind,
            },
        });

        match self.spec_version {
            SpecVersion::V2 => {
                if let Some((_, schema)) = body {
                    parameters.push(json!({"name": "body", "in": "body", "required": true, "schema": schema}));
                }
                operation["responses"] = json!({"200": {"description": "OK", "schema": schema}});
            }
            SpecVersion::V3 => {
                if let Some((types, schema)) = body {
                    operation["requestBody"] = json!({"content": content(types, &schema), "required": true});
                }
                let responses = content(&["application/json", "application/yaml"], &schema);
                operation["responses"] = json!({"200": {"description": "OK", "content": responses}});
            }
        }

        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        operation
    }
}
