//! Runtime values, and their conversion from and to JSON.

use std::{cmp::Ordering, collections::BTreeMap, net::IpAddr, sync::Arc};

use apimachinery::quantity::Quantity;
use base64::Engine;
use serde_json::Value as Json;

use crate::{
    error::EvalError,
    library::{authorizer::Check, format::NamedFormat, url::Url},
    limits::Extent,
    schema::{Decl, Shape},
    timestamp::Timestamp,
    types::Type,
};

/// A CEL runtime value. Clones are cheap.
#[derive(Debug, Clone)]
pub enum Value {
    /// `null`.
    Null,
    /// `bool`.
    Bool(bool),
    /// `int`.
    Int(i64),
    /// `uint`.
    Uint(u64),
    /// `double`.
    Double(f64),
    /// `string`.
    String(Arc<str>),
    /// `bytes`.
    Bytes(Arc<[u8]>),
    /// `list`.
    List(Arc<List>),
    /// A `map`, or an object of a named type.
    Map(Arc<Map>),
    /// `google.protobuf.Duration`, in nanoseconds.
    Duration(i64),
    /// `google.protobuf.Timestamp`.
    Timestamp(Timestamp),
    /// A type used as a value, such as the result of `type(x)`.
    Type(Type),
    /// `optional_type`.
    Optional(Option<Arc<Value>>),
    /// A value of a library type.
    Opaque(Arc<Opaque>),
}

/// A list with its list type, which determines equality and concatenation.
#[derive(Debug, Clone, Default)]
pub struct List {
    pub(crate) items: Vec<Value>,
    pub(crate) kind: ListKind,
    pub(crate) extent: Extent,
}

/// A list's `x-kubernetes-list-type`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ListKind {
    /// Elements are identified by position.
    #[default]
    Atomic,
    /// Elements are identified by value.
    Set,
    /// Elements are identified by these key fields.
    Map(Arc<[String]>),
}

/// A map, or an object of a named type.
#[derive(Debug, Clone, Default)]
pub struct Map {
    pub(crate) entries: BTreeMap<Key, Value>,
    /// The type name, if this is an object.
    pub(crate) name: Option<Arc<str>>,
    /// The value of any absent key, for maps whose lookups never fail.
    pub(crate) missing: Option<Value>,
    pub(crate) extent: Extent,
}

/// A map key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A `bool` key.
    Bool(bool),
    /// An `int` key.
    Int(i64),
    /// A `uint` key.
    Uint(u64),
    /// A `string` key.
    String(Arc<str>),
}

/// A value of a Kubernetes library type.
#[derive(Debug)]
pub enum Opaque {
    /// `kubernetes.Quantity`.
    Quantity(Quantity),
    /// `net.IP`.
    Ip(IpAddr),
    /// `net.CIDR`.
    Cidr(apimachinery::cidr::IpNet),
    /// `kubernetes.URL`.
    Url(Url),
    /// `kubernetes.Semver`.
    Semver(semver::Version),
    /// `kubernetes.NamedFormat`.
    Format(&'static NamedFormat),
    /// An authorizer, a check under construction, or a decision.
    Authorizer(Check),
}

impl From<Opaque> for Value {
    fn from(value: Opaque) -> Self {
        Self::Opaque(Arc::new(value))
    }
}

impl Key {
    pub(crate) fn from_value(value: &Value) -> Option<Self> {
        Some(match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Int(*value),
            Value::Uint(value) => Self::Uint(*value),
            Value::String(value) => Self::String(value.clone()),
            Value::Double(value) => {
                #[allow(clippy::cast_possible_truncation, reason = "the round trip is checked below")]
                let whole = *value as i64;
                #[allow(clippy::cast_precision_loss, reason = "this is the round-trip check")]
                let same = whole as f64 == *value;
                return same.then_some(Self::Int(whole));
            }
            _ => return None,
        })
    }

    /// Converts the key back to a value.
    pub fn value(&self) -> Value {
        match self {
            Self::Bool(value) => Value::Bool(*value),
            Self::Int(value) => Value::Int(*value),
            Self::Uint(value) => Value::Uint(*value),
            Self::String(value) => Value::String(value.clone()),
        }
    }
}

impl List {
    pub(crate) fn new(items: Vec<Value>, kind: ListKind) -> Self {
        Self { extent: Extent::of(&items), items, kind }
    }

    pub(crate) fn push(&mut self, item: Value) {
        self.extent.add(&item);
        self.items.push(item);
    }
}

impl FromIterator<(Key, Value)> for Map {
    fn from_iter<I: IntoIterator<Item = (Key, Value)>>(entries: I) -> Self {
        let entries: BTreeMap<Key, Value> = entries.into_iter().collect();
        let mut extent = Extent::of(entries.values());
        entries.keys().for_each(|key| extent.add(&key.value()));
        Self { entries, extent, name: None, missing: None }
    }
}

impl Map {
    /// Inserts an entry, and returns whether its key is new.
    pub(crate) fn insert(&mut self, key: Key, value: Value) -> bool {
        self.extent.add(&key.value());
        self.extent.add(&value);
        self.entries.insert(key, value).is_none()
    }

    /// Looks up a key. Equal `int` and `uint` keys match each other.
    pub(crate) fn get(&self, key: &Key) -> Option<&Value> {
        self.entries.get(key).or_else(|| match key {
            Key::Int(number) => self.entries.get(&Key::Uint(u64::try_from(*number).ok()?)),
            Key::Uint(number) => self.entries.get(&Key::Int(i64::try_from(*number).ok()?)),
            _ => None,
        })
    }

    pub(crate) fn field(&self, name: &str) -> Option<&Value> {
        self.entries.get(&Key::String(name.into()))
    }
}

impl Value {
    /// Creates a string value.
    pub fn string(text: &str) -> Self {
        Self::String(text.into())
    }

    /// Creates an atomic list.
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(List::new(items, ListKind::Atomic)))
    }

    /// Creates a map with string keys.
    pub fn map(entries: impl IntoIterator<Item = (String, Self)>) -> Self {
        Self::Map(Arc::new(entries.into_iter().map(|(key, value)| (Key::String(key.into()), value)).collect()))
    }

    /// Creates an optional value.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    pub(crate) fn some(value: Self) -> Self {
        Self::Optional(Some(Arc::new(value)))
    }

    /// Whether this is the boolean `true`.
    pub fn is_true(&self) -> bool {
        matches!(self, Self::Bool(true))
    }

    /// Returns the type name and fields if this is an object, such as one built by a message literal.
    pub fn message(&self) -> Option<(&str, impl Iterator<Item = (&Key, &Self)>)> {
        match self {
            Self::Map(map) => Some((map.name.as_deref()?, map.entries.iter())),
            _ => None,
        }
    }

    /// Returns the elements if this is a list.
    pub fn items(&self) -> Option<&[Self]> {
        match self {
            Self::List(list) => Some(&list.items),
            _ => None,
        }
    }

    /// Returns the contents if this is a string.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// Converts JSON without a schema.
    pub fn from_json(json: &Json) -> Self {
        match json {
            Json::Null => Self::Null,
            Json::Bool(value) => Self::Bool(*value),
            Json::Number(number) => number.as_i64().map_or_else(
                || number.as_u64().map_or_else(|| Self::Double(number.as_f64().unwrap_or_default()), Self::Uint),
                Self::Int,
            ),
            Json::String(text) => Self::string(text),
            Json::Array(items) => Self::list(items.iter().map(Self::from_json).collect()),
            Json::Object(fields) => {
                Self::map(fields.iter().map(|(name, value)| (name.clone(), Self::from_json(value))))
            }
        }
    }

    /// Converts JSON according to its schema. Fields that the schema does not declare are dropped.
    pub fn typed(json: &Json, decl: &Decl) -> Self {
        match (&decl.shape, json) {
            (_, Json::Null) => Self::Null,
            (Shape::Object(fields), Json::Object(object)) => {
                let fields = fields.iter().filter_map(|(escaped, field)| {
                    let value = object.get(&field.name)?;
                    Some((Key::String(escaped.as_str().into()), Self::typed(value, &field.decl)))
                });
                let name = decl.ty.name().into();
                Self::Map(Arc::new(Map { name: Some(name), ..fields.collect() }))
            }
            (Shape::Map(value), Json::Object(object)) => {
                Self::map(object.iter().map(|(name, json)| (name.clone(), Self::typed(json, value))))
            }
            (Shape::List(element, kind), Json::Array(items)) => {
                let items = items.iter().map(|item| Self::typed(item, element)).collect();
                Self::List(Arc::new(List::new(items, kind.clone())))
            }
            (Shape::Scalar, json) => match (&decl.ty, json) {
                (Type::Double, Json::Number(number)) => Self::Double(number.as_f64().unwrap_or_default()),
                (Type::Bytes, Json::String(text)) => base64::engine::general_purpose::STANDARD
                    .decode(text)
                    .map_or_else(|_| Self::string(text), |bytes| Self::Bytes(bytes.into())),
                (Type::Duration, Json::String(text)) => {
                    apimachinery::duration::parse_go(text).map_or_else(|| Self::string(text), Self::Duration)
                }
                (Type::Timestamp, Json::String(text)) => {
                    let text = if decl.is_date { format!("{text}T00:00:00Z") } else { text.to_ascii_uppercase() };
                    Timestamp::parse(&text).map_or_else(|| Self::string(&text), Self::Timestamp)
                }
                _ => Self::from_json(json),
            },
            _ => Self::from_json(json),
        }
    }

    /// Converts the value to JSON.
    ///
    /// # Errors
    /// Fails for types and library values, which have no JSON form.
    pub fn to_json(&self) -> Result<Json, EvalError> {
        Ok(match self {
            Self::Null | Self::Optional(None) => Json::Null,
            Self::Bool(value) => (*value).into(),
            Self::Int(value) => (*value).into(),
            Self::Uint(value) => (*value).into(),
            Self::Double(value) => Json::from(*value),
            Self::String(text) => (&**text).into(),
            Self::Bytes(bytes) => base64::engine::general_purpose::STANDARD.encode(bytes).into(),
            Self::List(list) => Json::Array(list.items.iter().map(Self::to_json).collect::<Result<_, _>>()?),
            Self::Map(map) => {
                let entries = map.entries.iter().map(|(key, value)| match key {
                    Key::String(name) => Ok((name.to_string(), value.to_json()?)),
                    other => Ok((crate::library::conversions::stringify(&other.value())?, value.to_json()?)),
                });
                Json::Object(entries.collect::<Result<_, EvalError>>()?)
            }
            Self::Optional(Some(value)) => value.to_json()?,
            Self::Duration(_) | Self::Timestamp(_) => crate::library::conversions::stringify(self)?.into(),
            other => {
                return Err(EvalError::other(format!(
                    "type conversion error from '{}' to JSON",
                    other.type_of().name()
                )));
            }
        })
    }

    /// Returns the runtime type. Lists and maps have `dyn` parameters.
    pub fn type_of(&self) -> Type {
        match self {
            Self::Null => Type::Null,
            Self::Bool(_) => Type::Bool,
            Self::Int(_) => Type::Int,
            Self::Uint(_) => Type::Uint,
            Self::Double(_) => Type::Double,
            Self::String(_) => Type::String,
            Self::Bytes(_) => Type::Bytes,
            Self::List(_) => Type::list(Type::Dyn),
            Self::Map(map) => match &map.name {
                Some(name) => Type::Struct(Arc::new(crate::types::Struct {
                    name: name.to_string(),
                    fields: BTreeMap::new(),
                    open: true,
                })),
                None => Type::map(Type::Dyn, Type::Dyn),
            },
            Self::Duration(_) => Type::Duration,
            Self::Timestamp(_) => Type::Timestamp,
            Self::Type(_) => Type::Type(Arc::new(Type::Dyn)),
            Self::Optional(_) => Type::optional(Type::Dyn),
            Self::Opaque(value) => Type::opaque(value.name()),
        }
    }

    /// Returns the size that cost accounting uses.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::String(text) => text.chars().count() as u64,
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::List(list) => list.items.len() as u64,
            Self::Map(map) => map.entries.len() as u64,
            Self::Optional(Some(value)) => value.size(),
            Self::Opaque(value) => match &**value {
                Opaque::Ip(ip) => {
                    if ip.is_ipv4() {
                        4
                    } else {
                        16
                    }
                }
                Opaque::Cidr(cidr) => {
                    if cidr.addr().is_ipv4() {
                        4
                    } else {
                        16
                    }
                }
                _ => 1,
            },
            _ => 1,
        }
    }
}

impl Opaque {
    fn name(&self) -> &'static str {
        match self {
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Authorizer(check) => check.type_name(),
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "CEL compares mixed numeric types as doubles")]
impl Value {
    /// Compares two numbers of any numeric type. Returns `None` for NaN and for non-numbers.
    pub(crate) fn compare_numbers(&self, other: &Self) -> Option<Ordering> {
        let mixed = |int: i64, uint: u64| u64::try_from(int).map_or(Ordering::Less, |int| int.cmp(&uint));
        match (self, other) {
            (Self::Int(one), Self::Int(other)) => Some(one.cmp(other)),
            (Self::Uint(one), Self::Uint(other)) => Some(one.cmp(other)),
            (Self::Int(one), Self::Uint(other)) => Some(mixed(*one, *other)),
            (Self::Uint(one), Self::Int(other)) => Some(mixed(*other, *one).reverse()),
            (Self::Double(one), Self::Double(other)) => one.partial_cmp(other),
            (Self::Double(one), Self::Int(other)) => one.partial_cmp(&(*other as f64)),
            (Self::Int(one), Self::Double(other)) => (*one as f64).partial_cmp(other),
            (Self::Double(one), Self::Uint(other)) => one.partial_cmp(&(*other as f64)),
            (Self::Uint(one), Self::Double(other)) => (*one as f64).partial_cmp(other),
            _ => None,
        }
    }

    /// Orders two values. Returns `None` if one is NaN.
    ///
    /// # Errors
    /// Fails if the types are not comparable.
    pub(crate) fn compare(&self, other: &Self) -> Result<Option<Ordering>, EvalError> {
        Ok(match (self, other) {
            (Self::Bool(one), Self::Bool(other)) => Some(one.cmp(other)),
            (Self::String(one), Self::String(other)) => Some(one.cmp(other)),
            (Self::Bytes(one), Self::Bytes(other)) => Some(one.cmp(other)),
            (Self::Duration(one), Self::Duration(other)) => Some(one.cmp(other)),
            (Self::Timestamp(one), Self::Timestamp(other)) => Some(one.cmp(other)),
            (Self::Int(_) | Self::Uint(_) | Self::Double(_), Self::Int(_) | Self::Uint(_) | Self::Double(_)) => {
                self.compare_numbers(other)
            }
            _ => return Err(EvalError::NoSuchOverload),
        })
    }
}
