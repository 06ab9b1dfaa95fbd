//! Builds the schema definitions of an OpenAPI document.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::{Docs, ResourceSpec, SpecVersion, custom, definition_name};
use crate::schema::{Field, Kind, Merge, Schema, Struct, builtin};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const TIME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Time";
const MICRO_TIME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime";
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";
const INT_OR_STRING: &str = "io.k8s.apimachinery.pkg.util.intstr.IntOrString";
const RAW: &str = "io.k8s.apimachinery.pkg.runtime.RawExtension";
const FIELDS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1";
const JSON: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON";
const EXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions";

const API_VERSION: &str = "APIVersion defines the versioned schema of this representation of an object. Servers should convert \
    recognized schemas to the latest internal value, and may reject unrecognized values. More info: \
    https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources";
const KIND: &str = "Kind is a string value representing the REST resource this object represents. Servers may infer this from \
    the endpoint the client submits requests to. Cannot be updated. In CamelCase. More info: \
    https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds";
const METADATA: &str = "Standard object's metadata. More info: \
    https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata";

/// Collects the definitions of a document, keyed by name.
pub(super) struct Definitions<'a> {
    spec_version: SpecVersion,
    docs: &'a Docs,
    /// The names of all definitions so far. The first definition of a name wins.
    names: HashSet<String>,
    /// The definitions added since the last [`Self::take_new`].
    new: Vec<(String, Value)>,
}

impl<'a> Definitions<'a> {
    pub(super) fn new(spec_version: SpecVersion, docs: &'a Docs) -> Self {
        Self { spec_version, docs, names: HashSet::new(), new: Vec::new() }
    }

    pub(super) fn take_new(&mut self) -> Vec<(String, Value)> {
        std::mem::take(&mut self.new)
    }

    fn insert(&mut self, name: &str, definition: Value) {
        if self.names.insert(name.to_owned()) {
            self.new.push((name.to_owned(), definition));
        }
    }

    /// Adds a resource's kind and list kind, and returns the name of the kind's definition.
    pub(super) fn add_kind(&mut self, resource: &ResourceSpec) -> String {
        let info = &resource.info;
        let name = definition_name(&info.group, &info.version, &info.kind);
        match (&resource.custom, builtin::of(&info.group, &info.version, &info.kind)) {
            (_, Some(schema)) => self.add(&schema),
            (custom, None) => self.add_custom(&name, resource, custom.clone().unwrap_or_default()),
        }

        // The request and response bodies of a DELETE.
        for name in ["DeleteOptions", "Status"] {
            self.add_named(&format!("{META}.{name}"));
        }

        if info.has_verb("list") {
            self.add_list(&name, resource);
        }
        name
    }

    fn add_custom(&mut self, name: &str, resource: &ResourceSpec, schema: Value) {
        self.add_named(&format!("{META}.ObjectMeta"));
        let standard_fields = Map::from_iter([
            ("apiVersion".to_owned(), json!({"type": "string", "description": API_VERSION})),
            ("kind".to_owned(), json!({"type": "string", "description": KIND})),
            ("metadata".to_owned(), self.reference_to(&format!("{META}.ObjectMeta"), METADATA)),
        ]);

        let mut definition = custom::publish(self.spec_version, schema, &standard_fields);
        definition["x-kubernetes-group-version-kind"] = json!([gvk(resource, &resource.info.kind)]);
        self.insert(name, definition);
    }

    fn add_list(&mut self, item: &str, resource: &ResourceSpec) {
        self.add_named(&format!("{META}.ListMeta"));
        let kind = &resource.list_kind;
        let name = item.rsplit_once('.').map_or_else(|| kind.clone(), |(package, _)| format!("{package}.{kind}"));
        let items = self.reference_to(item, "");
        let list = json!({
            "description": format!("{kind} is a list of {}", resource.info.kind),
            "type": "object",
            "required": ["items"],
            "properties": {
                "apiVersion": {"type": "string", "description": API_VERSION},
                "kind": {"type": "string", "description": KIND},
                "items": {"type": "array", "items": items, "description": format!("Items is the list of {}.", resource.info.resource)},
                "metadata": self.reference_to(&format!("{META}.ListMeta"), "Standard list metadata."),
            },
            "x-kubernetes-group-version-kind": [gvk(resource, kind)],
        });
        self.insert(&name, list);
    }

    fn add_named(&mut self, name: &str) {
        if let Some(schema) = builtin::named(name) {
            self.add(&schema);
        }
    }

    /// Adds a struct schema and every definition that it references.
    pub(super) fn add(&mut self, schema: &Schema) {
        if let Kind::Struct(structure) = &schema.kind {
            self.add_struct(structure);
        }
    }

    fn add_struct(&mut self, structure: &Struct) {
        // Record the name first, because structs can be recursive.
        if !self.names.insert(structure.name.to_string()) {
            return;
        }

        let mut definition = json!({"type": "object"});
        self.describe(&mut definition, &structure.name, "");

        let mut properties = Map::new();
        for field in &structure.fields {
            let mut property = self.property(&field.schema);
            // OpenAPI v3 ignores a description next to `$ref`, so wrap the reference in `allOf`. v2 clients do not
            // understand that wrapper.
            if self.spec_version == SpecVersion::V3
                && let Some(reference) = property.get("$ref").cloned()
            {
                property = json!({"allOf": [{"$ref": reference}]});
            }
            self.describe(&mut property, &structure.name, &field.name);
            annotate(&mut property, field);
            properties.insert(field.name.to_string(), property);
        }

        if !properties.is_empty() {
            definition["properties"] = Value::Object(properties);
        }

        let required: Vec<&str> =
            structure.fields.iter().filter(|field| field.required).map(|field| &*field.name).collect();
        if !required.is_empty() {
            definition["required"] = required.into();
        }
        if structure.atomic {
            definition["x-kubernetes-map-type"] = "atomic".into();
        }

        let kinds = builtin::kinds_of(structure);
        if !kinds.is_empty() {
            let kinds = kinds.iter().filter_map(|kind| {
                let mut parts = kind.splitn(3, '/');
                Some(json!({"group": parts.next()?, "version": parts.next()?, "kind": parts.next()?}))
            });
            definition["x-kubernetes-group-version-kind"] = kinds.collect();
        }
        self.new.push((structure.name.to_string(), definition));
    }

    fn describe(&self, definition: &mut Value, name: &str, field: &str) {
        let description = self.docs.get(name).and_then(|fields| fields.get(field));
        if let Some(description) = description.filter(|description| !description.is_empty()) {
            definition["description"] = description.clone().into();
        }
    }

    fn reference_to(&self, name: &str, description: &str) -> Value {
        let reference = json!({"$ref": self.spec_version.reference(name)});
        match (description, self.spec_version) {
            ("", _) => reference,
            (_, SpecVersion::V2) => json!({"$ref": self.spec_version.reference(name), "description": description}),
            (_, SpecVersion::V3) => json!({"allOf": [reference], "description": description}),
        }
    }

    /// Adds the definition of a named non-struct type, such as `Quantity`, and returns a reference to it.
    fn named_type(&mut self, name: &str, definition: Value) -> Value {
        if !self.names.contains(name) {
            let mut definition = definition;
            self.describe(&mut definition, name, "");
            self.insert(name, definition);
        }
        self.reference_to(name, "")
    }

    fn property(&mut self, schema: &Schema) -> Value {
        match &schema.kind {
            Kind::Bool => json!({"type": "boolean"}),
            Kind::Int(bits) => json!({"type": "integer", "format": format!("int{bits}")}),
            Kind::Float => json!({"type": "number", "format": "double"}),
            Kind::String => json!({"type": "string"}),
            Kind::Bytes => json!({"type": "string", "format": "byte"}),
            Kind::Time => self.named_type(TIME, json!({"type": "string", "format": "date-time"})),
            Kind::MicroTime => self.named_type(MICRO_TIME, json!({"type": "string", "format": "date-time"})),
            Kind::Quantity if self.spec_version == SpecVersion::V3 => {
                self.named_type(QUANTITY, json!({"oneOf": [{"type": "string"}, {"type": "number"}]}))
            }
            Kind::Quantity => self.named_type(QUANTITY, json!({"type": "string"})),
            Kind::IntOrString if self.spec_version == SpecVersion::V3 => {
                let either = json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]});
                self.named_type(INT_OR_STRING, either)
            }
            Kind::IntOrString => self.named_type(INT_OR_STRING, json!({"type": "string", "format": "int-or-string"})),
            Kind::Any => match &*schema.go {
                "v1.FieldsV1" => self.named_type(FIELDS, json!({"type": "object"})),
                "v1.JSON" => self.named_type(JSON, json!({})),
                _ => self.named_type(RAW, json!({"type": "object"})),
            },
            Kind::Union(_) => self.named_type(&format!("{EXTENSIONS}.{}", schema.go), json!({})),
            Kind::List(items) => json!({"type": "array", "items": self.property(items)}),
            Kind::Map(values) => json!({"type": "object", "additionalProperties": self.property(values)}),
            Kind::Struct(structure) => {
                self.add_struct(structure);
                self.reference_to(&structure.name, "")
            }
        }
    }
}

fn gvk(resource: &ResourceSpec, kind: &str) -> Value {
    json!({"group": resource.info.group, "version": resource.info.version, "kind": kind})
}

/// Adds a field's default and its `x-kubernetes-*` merge extensions.
fn annotate(property: &mut Value, field: &Field) {
    if let Some(default) = field.default() {
        property["default"] = default;
    } else if !field.pointer && matches!(field.schema.kind, Kind::Struct(_)) {
        property["default"] = json!({});
    }

    let is_list = matches!(field.schema.kind, Kind::List(_));
    match &field.schema.merge {
        Merge::Default => {}
        Merge::Atomic if is_list => property["x-kubernetes-list-type"] = "atomic".into(),
        Merge::Atomic if matches!(field.schema.kind, Kind::Map(_)) => {
            property["x-kubernetes-map-type"] = "atomic".into()
        }
        Merge::Atomic => {}
        Merge::Set => property["x-kubernetes-list-type"] = "set".into(),
        Merge::Keyed(keys) => {
            property["x-kubernetes-list-type"] = "map".into();
            property["x-kubernetes-list-map-keys"] = keys.iter().map(|key| Value::from(&**key)).collect();
        }
    }

    let patch = &field.patch;
    if patch.merges || patch.retains_keys {
        let strategy = [(patch.merges, "merge"), (patch.retains_keys, "retainKeys")];
        let strategy: Vec<&str> = strategy.into_iter().filter(|(enabled, _)| *enabled).map(|(_, name)| name).collect();
        property["x-kubernetes-patch-strategy"] = strategy.join(",").into();
    }

    if let Some(key) = &patch.key {
        property["x-kubernetes-patch-merge-key"] = (&**key).into();
    }
}
