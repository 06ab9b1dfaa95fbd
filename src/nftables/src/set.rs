//! Sets, maps and verdict maps. All are hash tables with exact keys.

use std::time::Duration;

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{DataAttribute, SetAttribute, SetDescription, SetFlags};

use crate::{Field, Key, Verdict, conntrack::nested, field::REGISTER_BYTES, user_data};

const NFT_DATA_VERDICT: u32 = 0xffff_ff00;
/// The width of each field's type in the type ID of a concatenation, which limits a key to five fields.
const TYPE_ID_BITS: u32 = 6;

const NFTA_SET_EXPR: u16 = 17;
const NFTA_EXPR_NAME: u16 = 1;

const HOST_ENDIAN: u32 = 1;
const BIG_ENDIAN: u32 = 2;

/// The value that an element maps its key to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    /// For an element of a set.
    None,
    /// For an element of a map.
    Value(Key),
    /// For an element of a verdict map.
    Verdict(Verdict),
}

impl Data {
    pub(crate) fn to_attribute(&self) -> Option<DataAttribute> {
        match self {
            Self::None => None,
            Self::Value(value) => Some(DataAttribute::Value(value.0.to_vec())),
            Self::Verdict(verdict) => Some(verdict.to_attribute()),
        }
    }
}

/// The definition of a set or map. Types are given as the fields that have them, at most five for a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct SetSpec {
    key: Concatenation,
    kind: Kind,
    /// The timeout of elements, and their maximum number.
    dynamic: Option<(Duration, u32)>,
    is_counted: bool,
    /// Further user data.
    declaration: Option<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Set,
    Map(Concatenation),
    VerdictMap,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Concatenation {
    type_id: u32,
    bytes: u32,
    byte_order: u32,
}

impl SetSpec {
    /// A set of keys.
    pub fn set(key: &[Field]) -> Self {
        Self { key: Concatenation::new(key), kind: Kind::Set, dynamic: None, is_counted: false, declaration: None }
    }

    /// A map from keys to values.
    pub fn map(key: &[Field], data: &[Field]) -> Self {
        let declaration = user_data::typeof_random_map(key, data);
        Self { kind: Kind::Map(Concatenation::new(data)), declaration, ..Self::set(key) }
    }

    /// A map from keys to verdicts.
    pub fn verdict_map(key: &[Field]) -> Self {
        Self { kind: Kind::VerdictMap, ..Self::set(key) }
    }

    /// Lets [rules](crate::Rule::update) add up to `capacity` elements, which expire after `timeout`. They are lost when the whole
    /// table is replaced.
    pub fn dynamic(self, timeout: Duration, capacity: u32) -> Self {
        Self { dynamic: Some((timeout, capacity)), ..self }
    }

    /// Gives each element a [counter](crate::count_packets) of the packets that match it. Kernels before 5.7 ignore this.
    pub fn counted(self) -> Self {
        Self { is_counted: true, ..self }
    }

    pub(crate) fn to_attributes(&self) -> Vec<SetAttribute> {
        let mut attributes = vec![SetAttribute::KeyType(self.key.type_id), SetAttribute::KeyLen(self.key.bytes)];
        let mut annotations = user_data::integer(user_data::KEY_BYTE_ORDER, self.key.byte_order);
        let mut flags = SetFlags::Map;

        match self.kind {
            Kind::Set => flags = SetFlags::empty(),
            Kind::VerdictMap => attributes.push(SetAttribute::DataType(NFT_DATA_VERDICT)),
            Kind::Map(data) => {
                attributes.extend([SetAttribute::DataType(data.type_id), SetAttribute::DataLen(data.bytes)]);
                annotations.extend(user_data::integer(user_data::DATA_BYTE_ORDER, data.byte_order));
                annotations.extend(self.declaration.iter().flatten());
            }
        }

        if let Some((timeout, capacity)) = self.dynamic {
            flags |= SetFlags::Timeout | SetFlags::Eval;
            attributes.push(SetAttribute::Timeout(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)));
            attributes.push(SetAttribute::Description(vec![SetDescription::Size(capacity)]));
        }

        if self.is_counted {
            let name = DefaultNla::new(NFTA_EXPR_NAME, b"counter\0".to_vec());
            attributes.push(SetAttribute::Other(nested(NFTA_SET_EXPR, &name)));
        }

        attributes.extend([SetAttribute::Flags(flags), SetAttribute::UserData(annotations)]);
        attributes
    }
}

impl Concatenation {
    fn new(fields: &[Field]) -> Self {
        let type_id = fields.iter().fold(0, |type_id, field| type_id << TYPE_ID_BITS | field.type_id());
        let (bytes, byte_order) = match fields {
            [field] => (field.bytes(), if field.is_big_endian() { BIG_ENDIAN } else { HOST_ENDIAN }),
            _ => (fields.iter().map(|field| field.bytes().next_multiple_of(REGISTER_BYTES)).sum(), 0),
        };
        Self { type_id, bytes: bytes as u32, byte_order }
    }
}
