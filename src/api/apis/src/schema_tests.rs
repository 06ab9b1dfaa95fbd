//! Checks that every JSON key that this crate looks up exists in the schema of the kind.
//!
//! The accessors treat an unknown key as an absent field, so a typo would silently disable a default or a check. Two tests guard against that:
//!
//! - A source scan covers every literal key, in every branch, but only knows which kinds a file belongs to.
//! - A run over generated objects covers the executed branches, including computed keys, and knows the exact struct of each lookup.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use apimachinery::schema::{Kind, Schema, builtin};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use regex::Regex;
use serde_json::{Map, Value, json};

const SCHEMAS: &str = include_str!("../../apimachinery/data/schemas.tsv");

/// Well-known keys of maps, which a schema does not list.
const MAP_KEYS: &[&str] =
    &[".dockercfg", ".dockerconfigjson", "kubernetes.io/metadata.name", "ssh-privatekey", "storage"];

/// Lookups of fields that a struct lacks on purpose, as (struct, key).
const EXPECTED_MISSES: &[(&str, &str)] = &[
    // `pod::golang` copies these into the security context, where the internal Go type has them.
    ("PodSecurityContext", "hostIPC"),
    ("PodSecurityContext", "hostNetwork"),
    ("PodSecurityContext", "hostPID"),
    ("PodSecurityContext", "hostUsers"),
    ("PodSecurityContext", "shareProcessNamespace"),
    // Spread constraints share their label key expansion with affinity terms.
    ("TopologySpreadConstraint", "mismatchLabelKeys"),
    // A PVC's `dataSource` shares its validation with `dataSourceRef`.
    ("TypedLocalObjectReference", "namespace"),
];

/// The extra key under which a generated object holds the name of its struct.
const TYPE_KEY: &str = "$type";
const OBJECTS_PER_KIND: usize = 60;
const SUBRESOURCES: &[&str] = &["status", "approval", "finalize", "resize", "ephemeralcontainers"];

thread_local! {
    /// The (struct, key) pairs that this thread has looked up in generated objects.
    static LOOKUPS: RefCell<BTreeSet<(String, String)>> = const { RefCell::new(BTreeSet::new()) };
}

/// Records a lookup if `object` is a generated one. The accessors in [`crate::json`] call this in test builds.
pub(crate) fn record_lookup(object: &Value, key: &str) {
    if let Some(type_name) = object.get(TYPE_KEY).and_then(Value::as_str) {
        LOOKUPS.with_borrow_mut(|lookups| lookups.insert((type_name.to_owned(), key.to_owned())));
    }
}

struct BuiltinKind {
    group: &'static str,
    version: &'static str,
    name: &'static str,
    schema: Schema,
}

impl BuiltinKind {
    /// The directory of this kind's group under `src`.
    fn directory(&self) -> &str {
        if self.group.is_empty() { "core" } else { self.group.split('.').next().unwrap() }
    }
}

fn builtin_kinds() -> Vec<BuiltinKind> {
    let types = SCHEMAS.lines().filter(|line| !line.starts_with(['#', '\t']));
    let kinds = types.filter_map(|line| {
        let [group, version, name] = line.split('\t').nth(1)?.split('/').collect::<Vec<_>>()[..] else { return None };
        Some(BuiltinKind { group, version, name, schema: builtin::of(group, version, name)? })
    });
    // The API server converts `autoscaling/v1` objects to `v2` before validation.
    kinds.filter(|kind| (kind.group, kind.version) != ("autoscaling", "v1")).collect()
}

/// Returns the path relative to `src` and the non-test code of each source file.
fn sources() -> Vec<(PathBuf, String)> {
    let root = Path::new("src").to_owned();
    let mut sources = Vec::new();
    let mut pending = vec![root.clone()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.to_string_lossy().ends_with("tests.rs") {
            let source = fs::read_to_string(&path).unwrap();
            let code = source.split("#[cfg(test)]\nmod tests").next().unwrap();
            sources.push((path.strip_prefix(&root).unwrap().to_owned(), code.to_owned()));
        }
    }

    sources.sort();
    sources
}

/// Returns the kinds that a source file handles: the one that it or its directory is named after, or else all kinds of its group, or else all kinds.
fn kinds_of_file<'a>(path: &Path, kinds: &'a [BuiltinKind]) -> Vec<&'a BuiltinKind> {
    let segments: Vec<String> =
        path.with_extension("").iter().map(|segment| segment.to_string_lossy().replace('_', "")).collect();
    let in_group: Vec<_> = kinds.iter().filter(|kind| segments.len() == 1 || kind.directory() == segments[0]).collect();
    // ClusterRole shares a file with Role, and ClusterRoleBinding with RoleBinding.
    let is_named = |kind: &&BuiltinKind| {
        segments.get(1).is_some_and(|segment| segment.eq_ignore_ascii_case(kind.name.trim_start_matches("Cluster")))
    };
    let named: Vec<_> = in_group.iter().copied().filter(is_named).collect();
    if named.is_empty() { in_group } else { named }
}

/// Adds the name of every field at any depth of `schema` to `names`.
fn collect_field_names(schema: &Schema, visited: &mut BTreeSet<String>, names: &mut BTreeSet<String>) {
    match &schema.kind {
        Kind::List(inner) | Kind::Map(inner) => collect_field_names(inner, visited, names),
        Kind::Struct(definition) if visited.insert(definition.name.to_string()) => {
            for field in &definition.fields {
                names.insert(field.name.to_string());
                collect_field_names(&field.schema, visited, names);
            }
        }
        _ => {}
    }
}

/// Finds the string literals that source code uses as JSON keys.
struct KeyScanner {
    /// The start of a call of an accessor whose first literal argument is the key.
    accessor: Regex,
    /// `.get("key")`, `value["key"]`, `.pointer("/key/key")`, or a row of a [`crate::golang::Struct`].
    other: Regex,
}

impl KeyScanner {
    fn new() -> Self {
        let accessors = "field|non_null|has|text|int|flag|list|entries|map|default|default_string|default_int|object_at|\
                         with_field|for_each_item|set|remove_field|copy_field|immutable|immutable_string|str_field|array_field";

        let other = [
            r#"\.get(?:_mut)?\("([^"]+)"\)"#,
            r#"[\w)\]]\["([^"]+)"\]"#,
            r#"\.pointer(?:_mut)?\("(/[^"]+)"\)"#,
            r#"\("\w+", "([^"]+)", (?:Shape::)?[A-Z][a-z]"#,
        ];
        Self {
            accessor: Regex::new(&format!(r"\b(?:{accessors})\(")).unwrap(),
            other: Regex::new(&other.join("|")).unwrap(),
        }
    }

    fn keys<'a>(&self, code: &'a str) -> Vec<&'a str> {
        let calls = self.accessor.find_iter(code).filter(|call| !code[..call.start()].ends_with('.'));
        let mut keys: Vec<_> = calls.filter_map(|call| literal_key_argument(&code[call.end()..])).collect();
        for captures in self.other.captures_iter(code) {
            let (_, [key]) = captures.extract();
            match key.strip_prefix('/') {
                Some(pointer) => keys.extend(pointer.split('/')),
                None => keys.push(key),
            }
        }
        keys
    }
}

/// Returns the first string literal among the arguments of a call, unless it is the first argument or follows a computed key.
fn literal_key_argument(arguments: &str) -> Option<&str> {
    let mut depth = 0;
    for (offset, c) in arguments.char_indices() {
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth == 0 => break,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => {
                let next = arguments[offset + 1..].trim_start();
                if let Some(literal) = next.strip_prefix('"') {
                    return literal.split('"').next();
                }
                if next.starts_with("name,") {
                    break;
                }
            }
            _ => {}
        }
    }

    None
}

/// Generates random, well-typed objects from schemas.
struct Generator {
    rng: StdRng,
    /// Candidate string values. These are taken from the source, so that branches on enum values are reached.
    strings: Vec<String>,
}

impl Generator {
    fn value(&mut self, schema: &Schema, depth: usize) -> Value {
        match &schema.kind {
            Kind::Bool => self.rng.random::<bool>().into(),
            Kind::Int(_) | Kind::Float | Kind::IntOrString => self.rng.random_range(0..3).into(),
            Kind::Quantity => "1".into(),
            Kind::Time | Kind::MicroTime => "2026-01-01T00:00:00Z".into(),
            Kind::Any => json!({}),
            Kind::Union(_) => json!({"type": "string"}),
            Kind::List(item) => json!([self.value(item, depth)]),
            Kind::Map(value) => json!({"storage": self.value(value, depth)}),
            Kind::Struct(definition) => {
                // Sparse structs reach the branches for one-of fields. The depth limit ends recursive schemas.
                let density = match depth {
                    0..2 => 1.0,
                    2..9 => *[2.0 / (definition.fields.len() as f64 + 2.0), 0.5, 1.0].choose(&mut self.rng).unwrap(),
                    _ => 0.0,
                };

                let mut object = Map::from_iter([(TYPE_KEY.to_owned(), json!(definition.name))]);
                for field in &definition.fields {
                    let is_recursive = definition.short_name() == "JSONSchemaProps" && depth > 5;
                    if !is_recursive && self.rng.random_bool(density) {
                        object.insert(field.name.to_string(), self.value(&field.schema, depth + 1));
                    }
                }

                object.into()
            }
            _ => self.strings.choose(&mut self.rng).unwrap().as_str().into(),
        }
    }
}

/// Calls every entry point for a create and for an update of each subresource.
fn run_all_entry_points(kind: &BuiltinKind, mut object: Value, old: &Value) {
    let BuiltinKind { group, version, name, .. } = *kind;
    crate::set_defaults(group, version, name, &mut object);

    let mut created = object.clone();
    crate::prepare_for_create(group, name, &mut created);
    crate::validate_create(group, name, &created);
    crate::warnings(group, name, &created);
    if name == "Pod" {
        crate::object_reference(&created);
    }

    let served = |subresource: &&&str| match **subresource {
        "status" => kind.schema.field("status").is_some(),
        "approval" => name == "CertificateSigningRequest",
        "finalize" => name == "Namespace",
        _ => name == "Pod",
    };

    for subresource in SUBRESOURCES.iter().filter(served).copied().map(Some).chain([None]) {
        let mut new = object.clone();
        crate::prepare_for_update(group, name, subresource, &mut new, old);
        crate::validate_update(group, name, subresource, &new, old);
        crate::update_warnings(group, name, subresource, &new, old);
    }
}

#[test]
fn scanner_finds_keys_in_every_form() {
    let code = r#"
        text(field(a, "k1"), "k2"); default(a, "k3", "value"); default_string(a, name, "value"); path.child("path");
        a.get("k4"); a["k5"]; a.pointer("/k6/k7"); ("Go", "k8", Shape::Str); copy_field(a, b, "k9"); ["value"];
    "#;
    let keys = BTreeSet::from_iter(KeyScanner::new().keys(code));
    assert_eq!(Vec::from_iter(keys), ["k1", "k2", "k3", "k4", "k5", "k6", "k7", "k8", "k9"]);
}

#[test]
fn literal_keys_exist_in_the_schema_of_their_kind() {
    let kinds = builtin_kinds();
    let scanner = KeyScanner::new();
    let mut unknown = BTreeSet::new();
    let mut total = 0;
    for (path, code) in sources() {
        let mut known: BTreeSet<String> = MAP_KEYS.iter().map(ToString::to_string).collect();
        let mut visited = BTreeSet::new();
        for kind in kinds_of_file(&path, &kinds) {
            collect_field_names(&kind.schema, &mut visited, &mut known);
        }

        let keys = scanner.keys(&code);
        total += keys.len();
        unknown
            .extend(keys.iter().filter(|key| !known.contains(**key)).map(|key| format!("{}: {key}", path.display())));
    }

    assert!(unknown.is_empty(), "keys that are not in the schema: {unknown:#?}");
    assert!(total > 2000, "the scan found only {total} keys; was an accessor renamed?");
}

#[test]
fn lookups_at_runtime_name_a_field_of_their_struct() {
    let kinds = builtin_kinds();
    let sources = sources();
    let enum_value = Regex::new(r#"(?:== |!= |\| )"([A-Za-z]+)"|"([A-Za-z]+)"(?: =>| \|| if)"#).unwrap();
    for kind in &kinds {
        let files = sources.iter().filter(|(path, _)| {
            path.starts_with(kind.directory())
                && kinds_of_file(path, &kinds).iter().any(|other| other.name == kind.name)
        });
        let values =
            files.flat_map(|(_, code)| enum_value.captures_iter(code)).map(|captures| captures.extract::<1>().1[0]);
        let strings = BTreeSet::from_iter(values.chain(["a"])).into_iter().map(str::to_owned).collect();

        let mut generator = Generator { rng: StdRng::seed_from_u64(0), strings };
        let mut old = generator.value(&kind.schema, 0);
        for _ in 0..OBJECTS_PER_KIND {
            let object = generator.value(&kind.schema, 0);
            run_all_entry_points(kind, object.clone(), &old);
            old = object;
        }
    }

    let lookups = LOOKUPS.take();
    let misses: BTreeSet<(&str, &str)> = lookups
        .iter()
        .filter(|(type_name, key)| key != TYPE_KEY && builtin::named(type_name).unwrap().field(key).is_none())
        .map(|(type_name, key)| (type_name.rsplit('.').next().unwrap(), key.as_str()))
        .collect();
    let unexpected: Vec<_> = misses.iter().filter(|miss| !EXPECTED_MISSES.contains(miss)).collect();
    assert!(unexpected.is_empty(), "keys that are not fields of their struct: {unexpected:?}");
    assert!(lookups.len() > 1000, "only {} distinct lookups were recorded", lookups.len());
}
