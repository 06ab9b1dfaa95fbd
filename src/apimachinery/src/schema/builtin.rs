//! The schemas of all built-in kinds, from `data/schemas.tsv` (which `generate` writes). Each struct is parsed on
//! first use, since a cluster uses few of them.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, OnceLock},
};

use super::{Field, Kind, Merge, Patch, Schema, Struct, StructRef, Union};

const TABLE: &str = include_str!("../../data/schemas.tsv");

const JSON_SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";

/// Every built-in struct, indexed by OpenAPI name and by `group/version/kind`.
#[derive(Debug)]
struct Builtin {
    structs: Vec<Definition>,
    by_name: HashMap<&'static str, usize>,
    by_kind: HashMap<&'static str, usize>,
}

/// One struct of the table.
#[derive(Debug)]
struct Definition {
    name: &'static str,
    atomic: bool,
    /// The table from the struct's first field row on.
    rows: &'static str,
    parsed: OnceLock<Box<Struct>>,
}

fn table() -> &'static Builtin {
    static BUILTIN: LazyLock<Builtin> = LazyLock::new(Builtin::read);
    &BUILTIN
}

/// Returns the schema of a kind, or `None` if the kind is not built in.
pub fn of(group: &str, version: &str, kind: &str) -> Option<Schema> {
    let index = *table().by_kind.get(format!("{group}/{version}/{kind}").as_str())?;
    Some(Schema::new(Kind::Struct(StructRef::Builtin(index)), struct_at(index).go.clone()))
}

/// Looks up a schema by its OpenAPI name, such as `io.k8s.api.core.v1.PodSpec`.
pub fn named(name: &str) -> Option<Schema> {
    let index = *table().by_name.get(name)?;
    Some(Schema::new(Kind::Struct(StructRef::Builtin(index)), struct_at(index).go.clone()))
}

/// Returns the sorted `group/version/kind` strings of a struct. Empty if it is not a top-level kind.
pub fn kinds_of(structure: &Struct) -> Vec<&'static str> {
    let index = table().by_name.get(&*structure.name);
    let kinds = table().by_kind.iter().filter(|(_, kind)| Some(*kind) == index);
    let mut kinds: Vec<&str> = kinds.map(|(name, _)| *name).collect();
    kinds.sort_unstable();
    kinds
}

pub(super) fn struct_at(index: usize) -> &'static Struct {
    let definition = &table().structs[index];
    definition.parsed.get_or_init(|| Box::new(table().parse(definition)))
}

/// Returns the `JSONSchemaProps` struct, which describes the schemas inside a CRD.
pub(super) fn json_schema_props() -> &'static Struct {
    struct_at(table().by_name[JSON_SCHEMA])
}

/// Returns [`json_schema_props`] as a schema.
pub(super) fn json_schema() -> Schema {
    let index = table().by_name[JSON_SCHEMA];
    Schema::new(Kind::Struct(StructRef::Builtin(index)), struct_at(index).go.clone())
}

impl Builtin {
    fn read() -> Self {
        let mut builtin = Self { structs: Vec::new(), by_name: HashMap::new(), by_kind: HashMap::new() };
        let mut rest = TABLE;
        while let Some((row, rows)) = rest.split_once('\n') {
            rest = rows;
            if row.starts_with(['#', '\t']) {
                continue;
            }

            let mut cells = row.split('\t');
            let (index, name) = (builtin.structs.len(), cells.next().unwrap_or_default());
            let kinds = cells.next().unwrap_or_default().split(',').filter(|kind| !kind.is_empty());
            builtin.by_name.insert(name, index);
            builtin.by_kind.extend(kinds.map(|kind| (kind, index)));
            let atomic = cells.next() == Some("atomic");
            builtin.structs.push(Definition { name, atomic, rows, parsed: OnceLock::new() });
        }

        builtin
    }

    fn parse(&self, definition: &Definition) -> Struct {
        let rows: Vec<&str> = definition.rows.lines().map_while(|row| row.strip_prefix('\t')).collect();
        Struct {
            name: definition.name.into(),
            go: go_name(definition.name).into(),
            fields: rows.into_iter().map(|row| self.field(row)).collect(),
            rest: None,
            atomic: definition.atomic,
            preserves_unknown: false,
        }
    }

    fn field(&self, row: &str) -> Field {
        let cells: Vec<&str> = row.split('\t').collect();
        let cell = |index: usize| cells.get(index).copied().unwrap_or_default();
        let mut schema = self.schema(cell(1));
        let is_atomic = |name: &str| self.by_name.get(name).is_some_and(|index| self.structs[*index].atomic);
        schema.merge = match cell(4) {
            "" if matches!(&schema.kind, Kind::Struct(_)) && is_atomic(&cell(1)[1..]) => Merge::Atomic,
            "" => Merge::Default,
            "set" => Merge::Set,
            keyed => match keyed.strip_prefix("map:") {
                None | Some("atomic") => Merge::Atomic,
                Some(keys) => Merge::Keyed(keys.split(',').map(Into::into).collect()),
            },
        };

        let (strategies, key) = cell(5).split_once(':').unwrap_or((cell(5), ""));
        Field {
            name: cell(0).into(),
            schema,
            pointer: cell(2).contains('p'),
            omit_empty: cell(2).contains('o'),
            omit_zero: cell(2).contains('z'),
            required: cell(2).contains('r'),
            embedded_in: cell(3).into(),
            patch: Patch {
                merges: strategies.split(',').any(|strategy| strategy == "merge"),
                retains_keys: strategies.contains("retainKeys"),
                key: (!key.is_empty()).then(|| key.into()),
            },
            default: serde_json::from_str(cell(6)).ok(),
        }
    }

    /// Parses a type expression from `schemas.tsv`.
    fn schema(&self, text: &str) -> Schema {
        if let Some(items) = text.strip_prefix("[]") {
            let items = self.schema(items);
            let go = format!("[]{}", items.go);
            return Schema::new(Kind::List(Arc::new(items)), go);
        }

        if let Some((key, values)) = text.strip_prefix("map[").and_then(|rest| rest.split_once(']')) {
            let values = self.schema(values);
            let go = format!("map[{key}]{}", values.go);
            return Schema::new(Kind::Map(Arc::new(values)), go);
        }

        if let Some(name) = text.strip_prefix('&') {
            let index = *self.by_name.get(name).expect("schemas.tsv defines every struct that it references");
            return Schema::new(Kind::Struct(StructRef::Builtin(index)), go_name(name));
        }

        let (name, underlying) = text.split_once('=').unwrap_or((text, text));
        let (kind, go) = match underlying {
            "bool" => (Kind::Bool, name),
            "int32" => (Kind::Int(32), name),
            "int64" | "int" => (Kind::Int(64), name),
            "float64" => (Kind::Float, name),
            "string" => (Kind::String, name),
            "!Bytes" => (Kind::Bytes, "[]uint8"),
            "!Quantity" => (Kind::Quantity, "resource.Quantity"),
            "!IntOrString" => (Kind::IntOrString, "intstr.IntOrString"),
            "!Time" => (Kind::Time, "v1.Time"),
            "!MicroTime" => (Kind::MicroTime, "v1.MicroTime"),
            "!RawExtension" => (Kind::Any, "runtime.RawExtension"),
            "!FieldsV1" => (Kind::Any, "v1.FieldsV1"),
            "!JSON" => (Kind::Any, "v1.JSON"),
            "!JSONSchemaPropsOrBool" => (Kind::Union(Union::Bool), "v1.JSONSchemaPropsOrBool"),
            "!JSONSchemaPropsOrArray" => (Kind::Union(Union::Array), "v1.JSONSchemaPropsOrArray"),
            "!JSONSchemaPropsOrStringArray" => (Kind::Union(Union::Strings), "v1.JSONSchemaPropsOrStringArray"),
            _ => {
                let inner = self.schema(underlying);
                return Schema { go: name.into(), ..inner };
            }
        };
        Schema::new(kind, go)
    }
}

/// Converts an OpenAPI name (`io.k8s.api.core.v1.PodSpec`) to the Go type name (`v1.PodSpec`).
fn go_name(name: &str) -> String {
    let mut parts = name.rsplit('.');
    let last = parts.next().unwrap_or_default();
    format!("{}.{last}", parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Registry;

    #[test]
    fn every_served_kind_has_a_schema() {
        for info in Registry::builtin().resources() {
            assert!(of(&info.group, &info.version, &info.kind).is_some(), "{:?}", info.gvk());
        }
        assert!(of("", "v1", "Nothing").is_none());
    }

    #[test]
    fn every_row_of_the_table_is_parsed() {
        let structs = (0..table().structs.len()).map(struct_at);
        let rows: usize = structs.map(|structure| 1 + structure.fields.len()).sum();
        assert_eq!(rows, TABLE.lines().filter(|row| !row.starts_with('#')).count());
    }

    #[test]
    fn schemas_have_upstream_go_types_and_merge_strategies() {
        let pod = of("", "v1", "Pod").unwrap();
        let containers = pod.field("spec").unwrap().field("containers").unwrap();
        assert_eq!((&*containers.go, &containers.merge), ("[]v1.Container", &Merge::Keyed(["name".into()].into())));

        let container = containers.items().unwrap();
        let Kind::Struct(fields) = &container.kind else { panic!("Container must be a struct") };
        let ports = fields.field("ports").unwrap();
        assert_eq!(ports.schema.merge, Merge::Keyed(["containerPort".into(), "protocol".into()].into()));
        assert_eq!(ports.patch, Patch { merges: true, retains_keys: false, key: Some("containerPort".into()) });

        let deployment = of("apps", "v1", "Deployment").unwrap();
        assert_eq!(deployment.field("spec").unwrap().field("selector").unwrap().merge, Merge::Atomic);
        let props = json_schema();
        assert!(
            matches!(props.field("properties").unwrap().field("x").unwrap().kind, Kind::Struct(_)),
            "JSONSchemaProps is recursive"
        );
    }
}
