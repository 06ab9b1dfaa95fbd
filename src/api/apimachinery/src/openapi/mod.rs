//! OpenAPI v2 and v3 documents, generated on demand from the schemas. They back `kubectl explain` and tell clients
//! which parameters the server supports.
//!
//! A document is encoded one resource at a time: as a tree, the v2 document of a few hundred CRDs takes over 200 MB.
//! Descriptions are embedded compressed (`data/docs.json.gz`), and are decompressed only while a document is being
//! built.

mod custom;
mod definitions;
mod paths;
mod protobuf;

use std::{collections::BTreeMap, io::Read};

use flate2::read::GzDecoder;
use serde_json::{Map, Value, json};

use crate::{VERSION, kinds::ResourceInfo, schema::builtin};

const DOCS: &[u8] = include_bytes!("../../data/docs.json.gz");

/// Descriptions by type name and field name. The description of the type itself has the empty field name.
type Docs = BTreeMap<String, BTreeMap<String, String>>;

/// The version of the OpenAPI specification that a document follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecVersion {
    /// Swagger 2.0.
    V2,
    /// OpenAPI 3.0.
    V3,
}

impl SpecVersion {
    fn reference(self, name: &str) -> String {
        match self {
            Self::V2 => format!("#/definitions/{name}"),
            Self::V3 => format!("#/components/schemas/{name}"),
        }
    }
}

/// A resource to include in a document.
#[derive(Debug, Clone)]
pub struct ResourceSpec {
    /// Its names, verbs and subresources.
    pub info: ResourceInfo,
    /// The kind of its lists, such as `PodList`.
    pub list_kind: String,
    /// The `openAPIV3Schema` of a custom resource (`null` if the CRD has none), or `None` for a built-in resource.
    pub custom: Option<Value>,
}

/// Returns the JSON document for `resources`.
pub fn to_json(spec_version: SpecVersion, resources: &mut dyn Iterator<Item = ResourceSpec>) -> Vec<u8> {
    fn append(out: &mut Vec<u8>, name: &str, value: &Value) {
        if out.last().is_some_and(|last| *last != b'{') {
            out.push(b',');
        }
        serde_json::to_writer(&mut *out, name).expect("writing JSON to a Vec cannot fail");
        out.push(b':');
        serde_json::to_writer(out, value).expect("writing JSON to a Vec cannot fail");
    }

    let info = json!({"title": "Kubernetes", "version": VERSION});
    let (start, middle, end) = match spec_version {
        SpecVersion::V2 => (r#"{"swagger":"2.0","definitions":{"#, "}", "}}\n"),
        SpecVersion::V3 => (r#"{"openapi":"3.0.0","components":{"schemas":{"#, "}}", "}}\n"),
    };

    let mut out = start.as_bytes().to_vec();
    let mut paths = Vec::new();
    generate(spec_version, resources, &mut |section, name, value| match section {
        Section::Definitions => append(&mut out, name, value),
        Section::Paths => append(&mut paths, name, value),
    });

    out.extend_from_slice(format!(r#"{middle},"info":{info},"paths":{{"#).as_bytes());
    out.extend_from_slice(&paths);
    out.extend_from_slice(end.as_bytes());
    out
}

/// Returns the v2 document for `resources` as protobuf.
pub fn to_protobuf(resources: &mut dyn Iterator<Item = ResourceSpec>) -> Vec<u8> {
    let mut document = protobuf::Document::default();
    generate(SpecVersion::V2, resources, &mut |section, name, value| document.add(section, name, value));
    document.finish()
}

/// One of the two maps of a document.
#[derive(Debug, Clone, Copy)]
enum Section {
    Paths,
    Definitions,
}

/// Passes each path item and definition to `emit`.
fn generate(
    spec_version: SpecVersion,
    resources: &mut dyn Iterator<Item = ResourceSpec>,
    emit: &mut dyn FnMut(Section, &str, &Value),
) {
    let docs = docs();
    let mut definitions = definitions::Definitions::new(spec_version, &docs);
    for resource in resources {
        let object = definitions.add_kind(&resource);
        for sub in &resource.info.subresources {
            let kind = resource.info.subresource_gvk(sub);
            if let Some(schema) = builtin::of(&kind.group, &kind.version, &kind.kind) {
                definitions.add(&schema);
            }
        }
        definitions.take_new().iter().for_each(|(name, definition)| emit(Section::Definitions, name, definition));

        let mut path_items = Map::new();
        paths::add(spec_version, &resource, &object, &mut path_items);
        path_items.iter().for_each(|(path, item)| emit(Section::Paths, path, item));
    }
}

fn docs() -> Docs {
    let mut text = String::new();
    let read = GzDecoder::new(DOCS).read_to_string(&mut text);
    read.expect("embedded docs.json.gz is valid gzip");
    serde_json::from_str(&text).expect("embedded docs.json.gz is valid JSON")
}

/// Returns the name of a kind's definition. Custom resources use their reversed group, as in `test.example.v1.Thing`.
fn definition_name(group: &str, version: &str, kind: &str) -> String {
    match builtin::of(group, version, kind).map(|schema| schema.kind) {
        Some(crate::schema::Kind::Struct(structure)) => structure.name.to_string(),
        _ => {
            let group: Vec<&str> = group.rsplit('.').collect();
            format!("{}.{version}.{kind}", group.join("."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Registry;

    fn document(spec_version: SpecVersion, resources: &[ResourceSpec]) -> Value {
        let json = to_json(spec_version, &mut resources.iter().cloned());
        crate::schema::parse_unique(&json).expect("valid JSON without duplicate keys")
    }

    fn builtin_resources(group: &str, version: &str) -> Vec<ResourceSpec> {
        let infos =
            Registry::builtin().resources().iter().filter(|info| info.group == group && info.version == version);
        infos
            .map(|info| ResourceSpec { info: info.clone(), list_kind: format!("{}List", info.kind), custom: None })
            .collect()
    }

    #[test]
    fn references_resolve_and_fields_have_descriptions() {
        for group in Registry::builtin().groups() {
            for version in &group.versions {
                let document = document(SpecVersion::V3, &builtin_resources(&group.name, version));
                let schemas = document["components"]["schemas"].as_object().unwrap();
                let text = document.to_string();
                for reference in text.split("#/components/schemas/").skip(1) {
                    let name = reference.split('"').next().unwrap();
                    assert!(schemas.contains_key(name), "{name}");
                }
            }
        }

        let core = document(SpecVersion::V3, &builtin_resources("", "v1"));
        let pod = &core["components"]["schemas"]["io.k8s.api.core.v1.Pod"];
        assert_eq!(pod["x-kubernetes-group-version-kind"], json!([{"group": "", "version": "v1", "kind": "Pod"}]));
        let containers = &core["components"]["schemas"]["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert!(containers["description"].as_str().unwrap().starts_with("List of containers"));
        assert_eq!(containers["x-kubernetes-list-map-keys"], json!(["name"]));
    }

    #[test]
    fn v2_document_has_each_definition_once() {
        let resources = [builtin_resources("", "v1"), builtin_resources("apps", "v1")].concat();
        let document = document(SpecVersion::V2, &resources);
        assert_eq!((&document["swagger"], &document["info"]["version"]), (&json!("2.0"), &json!(VERSION)));
        assert!(document["definitions"]["io.k8s.api.core.v1.PodSpec"].is_object());
        assert!(document["paths"]["/apis/apps/v1/deployments"].is_object());
    }

    #[test]
    fn paths_list_kinds_and_parameters() {
        let document = document(SpecVersion::V3, &builtin_resources("apps", "v1"));
        let item = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"];
        assert_eq!(item["patch"]["x-kubernetes-group-version-kind"]["kind"], "Deployment");
        let parameters = item["patch"]["parameters"].as_array().unwrap();
        assert!(parameters.iter().any(|parameter| parameter["name"] == "fieldValidation"));
        assert!(document["paths"]["/apis/apps/v1/deployments"]["get"].is_object());
        assert!(document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}/scale"]["put"].is_object());
    }

    #[test]
    fn empty_parameter_lists_are_omitted() {
        let document = document(SpecVersion::V3, &builtin_resources("", "v1"));
        assert!(!document.to_string().contains(r#""parameters":[]"#));
    }

    #[test]
    fn custom_resource_uses_its_crd_schema() {
        let info = ResourceInfo {
            group: "example.test".into(),
            version: "v1".into(),
            resource: "things".into(),
            singular: "thing".into(),
            kind: "Thing".into(),
            namespaced: true,
            verbs: vec!["get".into(), "list".into()],
            short_names: Vec::new(),
            categories: Vec::new(),
            subresources: Vec::new(),
        };

        let schema = json!({"type": "object", "description": "A thing.", "properties": {"spec": {"type": "object"}}});
        let thing = ResourceSpec { info, list_kind: "ThingList".into(), custom: Some(schema) };
        let document = document(SpecVersion::V3, &[thing]);
        let thing = &document["components"]["schemas"]["test.example.v1.Thing"];
        assert_eq!(thing["description"], "A thing.");
        assert!(thing["properties"]["metadata"].is_object() && thing["properties"]["spec"].is_object());
    }
}
