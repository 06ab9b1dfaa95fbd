//! Derives the cases from the schemas: each sets one field of a valid object to an extreme value.

use std::{collections::HashSet, fmt, iter::once};

use apimachinery::{
    budget::{BODY_BYTES_MAX, BODY_VALUES_MAX, Size, items_max},
    kinds::{self, Registry},
    schema::{Kind, Merge, Schema, builtin, custom},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

pub const CRD: &str = include_str!("crd.yaml");
/// What the valid object takes of a request's limits.
const MARGIN: usize = 2000;

/// A kind, with a valid object of it.
pub struct Resource {
    pub object: Value,
    /// The URL path of its collection.
    pub collection: String,
    pub is_stored: bool,
    schema: Schema,
}

#[derive(Debug, Clone)]
pub enum Extreme {
    Scalar(Value),
    /// A string of this character.
    Long(char),
    /// A list of equal items, or a list or map of different ones.
    Many {
        are_equal: bool,
    },
}

pub struct Case<'a> {
    pub resource: &'a Resource,
    /// Field names, with `0` for an item of a list or map.
    path: Vec<String>,
    pub extreme: Extreme,
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {:?}", self.resource.object["kind"], self.path.join("."), self.extreme)
    }
}

/// Returns every built-in kind that can be created, and the custom one.
pub fn resources() -> Vec<Resource> {
    let objects: Vec<Value> = yaml::from_str(include_str!("objects.yaml")).expect("valid YAML");
    let creatable = Registry::builtin().resources().iter().filter(|info| info.has_verb("create"));
    assert_eq!(objects.len(), creatable.count() + 1, "objects.yaml must have each kind");
    objects.into_iter().map(Resource::new).collect()
}

impl Resource {
    fn new(mut object: Value) -> Self {
        if object["metadata"].is_null() {
            object["metadata"] = json!({"name": "extreme"});
        }
        if object["kind"] == "CertificateSigningRequest" {
            let key = rcgen::KeyPair::generate().expect("a key");
            let request = rcgen::CertificateParams::default().serialize_request(&key).expect("a request");
            object["spec"]["request"] = BASE64_STANDARD.encode(request.pem().expect("PEM")).into();
        }

        let mut known = Registry::builtin().resources().iter().filter(|info| info.has_verb("create"));
        let Some(info) = known.find(|info| object["apiVersion"] == info.api_version() && object["kind"] == info.kind)
        else {
            let crd: Value = yaml::from_str(CRD).expect("valid YAML");
            let schema = custom::compile(&crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"], false);
            let collection = format!("{}/namespaces/default/widgets", kinds::base_path("example.test", "v1"));
            return Self { object, collection, is_stored: true, schema };
        };

        let scope = if info.namespaced { "/namespaces/default" } else { "" };
        Self {
            object,
            collection: format!("{}{scope}/{}", info.base_path(), info.resource),
            is_stored: info.is_stored(),
            schema: builtin::of(&info.group, &info.version, &info.kind).expect("a schema"),
        }
    }
}

/// Returns the cases of all fields. A type that several kinds or fields share, such as `PodSpec`, is covered where it first occurs.
pub fn all(resources: &[Resource]) -> Vec<Case<'_>> {
    let mut seen = HashSet::new();
    let mut cases = Vec::new();
    for resource in resources {
        visit(&resource.schema, &mut Vec::new(), &mut seen, &mut |path, extreme| {
            cases.push(Case { resource, path: path.to_vec(), extreme });
        });
    }
    cases
}

fn visit(schema: &Schema, path: &mut Vec<String>, seen: &mut HashSet<String>, add: &mut dyn FnMut(&[String], Extreme)) {
    for extreme in extremes(schema) {
        add(path, extreme);
    }

    let children: Vec<(&str, &Schema)> = match &schema.kind {
        Kind::List(item) | Kind::Map(item) => vec![("0", item)],
        Kind::Struct(structure) if structure.name.is_empty() || seen.insert(structure.name.to_string()) => {
            let fields = structure
                .fields
                .iter()
                .filter(|field| !["apiVersion", "kind"].contains(&&*field.name) || !path.is_empty());
            fields.map(|field| (&*field.name, &field.schema)).collect()
        }
        _ => Vec::new(),
    };
    for (name, child) in children {
        path.push(name.to_owned());
        visit(child, path, seen, add);
        path.pop();
    }
}

fn extremes(schema: &Schema) -> Vec<Extreme> {
    let scalars = |values: &[Value]| values.iter().cloned().map(Extreme::Scalar).collect::<Vec<_>>();
    match schema.kind {
        Kind::Int(32) => scalars(&[json!(i32::MIN), json!(i32::MAX)]),
        Kind::Int(_) => scalars(&[json!(i64::MIN), json!(i64::MAX)]),
        Kind::IntOrString => scalars(&[json!(i32::MIN), json!(i32::MAX), json!("2147483647%")]),
        Kind::Quantity => {
            let values = scalars(&[json!(i64::MIN), json!(i64::MAX), json!("9e2147483647"), json!("1e-2147483648")]);
            values.into_iter().chain(once(Extreme::Long('9'))).collect()
        }
        Kind::String | Kind::Bytes => vec![Extreme::Long('a')],
        Kind::List(_) => vec![Extreme::Many { are_equal: true }, Extreme::Many { are_equal: false }],
        Kind::Map(_) => vec![Extreme::Many { are_equal: false }],
        _ => Vec::new(),
    }
}

impl Case<'_> {
    pub fn is_status(&self) -> bool {
        self.path[0] == "status"
    }

    /// Returns the divisors to try: first that of the largest request, and then ones that may pass the limits of an object.
    pub fn divisors(&self) -> Vec<usize> {
        let most_items = BODY_VALUES_MAX / items_max(self.resource.object["kind"].as_str().expect("a kind"));
        match self.extreme {
            Extreme::Scalar(_) => vec![1],
            Extreme::Long(_) => vec![1, 2, 4],
            Extreme::Many { .. } => vec![1, 3, most_items, 2 * most_items, 4 * most_items],
        }
    }

    /// Builds the object. Its extreme is `1 / divisor` of what a request can hold. Half of the items differ between two `version`s.
    pub fn object(&self, divisor: usize, version: usize) -> Value {
        let mut object = self.resource.object.clone();
        let mut schema = &self.resource.schema;
        let mut value = &mut object;
        for name in &self.path {
            (schema, value) = match &schema.kind {
                Kind::List(item) => (&**item, &mut value[0]),
                _ => (schema.field(name).expect("a field"), &mut value[name]),
            };
            if value.is_null() || value.as_array().is_some_and(Vec::is_empty) {
                *value = smallest(schema);
            }
        }

        *value = match self.extreme {
            Extreme::Scalar(ref scalar) => scalar.clone(),
            Extreme::Long(character) => {
                let length = ((BODY_BYTES_MAX - MARGIN) / divisor).next_multiple_of(4) - 4 * version;
                character.to_string().repeat(length).into()
            }
            Extreme::Many { are_equal } => many(schema, value, divisor, |index| match are_equal {
                true => index % 2 * version,
                false => index + (index % 2 * version) * BODY_VALUES_MAX,
            }),
        };
        object
    }
}

/// Repeats the first item of a list or map.
fn many(schema: &Schema, current: &Value, divisor: usize, number: impl Fn(usize) -> usize) -> Value {
    let (Kind::List(item_schema) | Kind::Map(item_schema)) = &schema.kind else { unreachable!("it has items") };
    let first = current.get(0).cloned().unwrap_or_else(|| smallest(item_schema));
    let keys = if let Merge::Keyed(keys) = &schema.merge { &keys[..] } else { &[] };
    let item = |number| numbered(first.clone(), item_schema, keys, number);

    let largest = item(2 * BODY_VALUES_MAX);
    let by_bytes = (BODY_BYTES_MAX - MARGIN) / (largest.to_string().len() + r#""k240000":,"#.len());
    let count = by_bytes.min((BODY_VALUES_MAX - MARGIN) / Size::of(&largest).values) / divisor;
    let numbers = (0..count).map(number);
    match schema.kind {
        Kind::List(_) => numbers.map(item).collect(),
        _ => numbers.map(|number| (format!("k{number}"), first.clone())).collect(),
    }
}

/// Makes an item differ from those with other numbers: in its merge key, or else in its first required field.
fn numbered(mut item: Value, schema: &Schema, keys: &[Box<str>], number: usize) -> Value {
    match (&schema.kind, &item) {
        (Kind::Struct(structure), _) => {
            let is_key = |name: &str| keys.first().map_or(name == "name", |key| **key == *name);
            let fields = || structure.fields.iter();
            let field = fields().find(|field| is_key(&field.name)).or_else(|| fields().find(|field| field.required));
            if let Some(field) = field.or(structure.fields.first()) {
                let value = item.get(&*field.name).cloned().unwrap_or_else(|| smallest(&field.schema));
                item[&*field.name] = numbered(value, &field.schema, &[], number);
            }
            item
        }
        (Kind::Int(_), _) => json!(number + 1),
        (Kind::String, Value::String(text)) if text.starts_with("192.") => {
            json!(format!("10.{}.{}.{}", number >> 16, (number >> 8) & 255, number & 255))
        }
        (Kind::String, Value::String(text)) => json!(format!("{text}{number}")),
        (Kind::List(items), _) => json!([numbered(item[0].take(), items, &[], number)]),
        _ => item,
    }
}

/// Returns a value with only the required fields, and one item in a list.
fn smallest(schema: &Schema) -> Value {
    match &schema.kind {
        Kind::Bool => json!(false),
        Kind::Int(_) | Kind::Float | Kind::IntOrString | Kind::Quantity => json!(1),
        Kind::String => json!("a"),
        Kind::Bytes => json!("aaaa"),
        Kind::Time | Kind::MicroTime => Value::Null,
        Kind::Any | Kind::Union(_) | Kind::Map(_) => json!({}),
        Kind::List(item) => json!([smallest(item)]),
        Kind::Struct(structure) if structure.name.ends_with("Container") => {
            json!({"name": "b", "image": "absent.test/a", "imagePullPolicy": "Never"})
        }
        Kind::Struct(structure) => {
            let required = structure.fields.iter().filter(|field| field.required);
            let value = |name: &str, schema| match name {
                // A node may connect to these.
                "server" | "host" | "targetPortal" => json!("127.0.0.1"),
                "operator" => json!("Exists"),
                "ip" => json!("192.0.2.1"),
                _ => smallest(schema),
            };
            required.map(|field| (field.name.to_string(), value(&field.name, &field.schema))).collect()
        }
    }
}
