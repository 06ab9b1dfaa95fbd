//! The annotations that `nft` reads from a set's user data. The kernel only stores them.

use crate::{Family, Field};

pub const KEY_BYTE_ORDER: u8 = 0;
pub const DATA_BYTE_ORDER: u8 = 1;
const KEY_TYPEOF: u8 = 3;
const DATA_TYPEOF: u8 = 4;

const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;

/// A header, and the index of a field in it.
const TH_DPORT: [u32; 2] = [11, 2];
const IP_DADDR: [u32; 2] = [12, 12];
const IP6_DADDR: [u32; 2] = [13, 9];
const NFT_META_L4PROTO: u32 = 16;
/// The type, modulus and offset.
const NUMGEN_RANDOM: [u32; 3] = [1, 1, 0];

pub fn integer(tag: u8, value: u32) -> Vec<u8> {
    attribute(tag, &value.to_ne_bytes())
}

/// The `typeof` declaration of a map from destinations and a random number to destinations, and `None` for other maps.
///
/// The result of `numgen` has no named type. Without this, `nft` lists such a map but cannot load the listing, so a host that
/// saves its ruleset would fail to restore its firewall.
pub fn typeof_random_map(key: &[Field], data: &[Field]) -> Option<Vec<u8>> {
    if !matches!(key, [_, .., Field::Random(_)]) || data.len() < 2 {
        return None;
    }
    Some([attribute(KEY_TYPEOF, &concatenation(key)?), attribute(DATA_TYPEOF, &concatenation(data)?)].concat())
}

fn concatenation(fields: &[Field]) -> Option<Vec<u8>> {
    let mut parts = Vec::new();
    for (index, field) in (0..).zip(fields) {
        let (kind, properties): (_, &[u32]) = match field {
            Field::Daddr(Family::Ipv4) => (EXPR_PAYLOAD, &IP_DADDR),
            Field::Daddr(Family::Ipv6) => (EXPR_PAYLOAD, &IP6_DADDR),
            Field::Dport => (EXPR_PAYLOAD, &TH_DPORT),
            Field::Protocol => (EXPR_META, &[NFT_META_L4PROTO]),
            Field::Random(_) => (EXPR_NUMGEN, &NUMGEN_RANDOM),
            _ => return None,
        };
        let properties: Vec<u8> = (0..).zip(properties).flat_map(|(tag, value)| integer(tag, *value)).collect();
        parts.extend(attribute(index, &expression(kind, &properties)));
    }
    Some(expression(EXPR_CONCAT, &parts))
}

fn expression(kind: u32, properties: &[u8]) -> Vec<u8> {
    [integer(0, kind), attribute(1, properties)].concat()
}

fn attribute(tag: u8, value: &[u8]) -> Vec<u8> {
    [&[tag, value.len() as u8], value].concat()
}
