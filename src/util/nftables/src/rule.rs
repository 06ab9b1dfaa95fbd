//! The rule builder.

use std::{net::SocketAddr, ops::RangeInclusive};

use ipnet::IpNet;
use netlink_packet_netfilter::nftables::{self as wire, DataAttribute, Expressions, Operator, VerdictAttribute};

use crate::{
    Family, Field, Protocol, Value,
    expression::{self, FIRST_REGISTER, VERDICT_REGISTER},
    field::REGISTER_BYTES,
};

const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;

const IPPROTO_ICMPV6: u8 = 58;
const ND_NEIGHBOR_SOLICIT: u8 = 135;
const ND_NEIGHBOR_ADVERT: u8 = 136;

/// The outcome of a rule, or the data of an element in a verdict map.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Ends the base chain. Other base chains still see the packet.
    Accept,
    /// Discards the packet.
    Drop,
    /// Continues in the calling chain.
    Return,
    /// Calls a chain.
    Jump(String),
    /// Continues in another chain and does not come back.
    Goto(String),
}

impl Verdict {
    pub(crate) fn to_attribute(&self) -> DataAttribute {
        let (code, chain) = match self {
            Self::Accept => (wire::Verdict::Other(NF_ACCEPT), None),
            Self::Drop => (wire::Verdict::Other(NF_DROP), None),
            Self::Return => (wire::Verdict::Return, None),
            Self::Jump(chain) => (wire::Verdict::Jump, Some(chain.clone())),
            Self::Goto(chain) => (wire::Verdict::Goto, Some(chain.clone())),
        };
        DataAttribute::Verdict(
            [VerdictAttribute::Code(code)].into_iter().chain(chain.map(VerdictAttribute::Chain)).collect(),
        )
    }
}

/// A sequence of matches and statements. Evaluation stops at the first match that fails, including a map lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule {
    pub(crate) expressions: Vec<Expressions>,
    family: Option<Family>,
}

/// Matches.
impl Rule {
    /// A rule that matches every packet.
    pub fn new() -> Self {
        Self::default()
    }

    /// `meta nfproto FAMILY`.
    pub fn family(mut self, family: Family) -> Self {
        if self.family.replace(family) == Some(family) {
            return self;
        }
        self.push(expression::load_family()).compare(Operator::Equal, vec![family as u8])
    }

    /// `FIELD == VALUE`.
    pub fn equal(self, field: Field, value: impl Into<Value>) -> Self {
        self.load(&[field]).compare(Operator::Equal, value.into().0)
    }

    /// `FIELD != VALUE`.
    pub fn not_equal(self, field: Field, value: impl Into<Value>) -> Self {
        self.load(&[field]).compare(Operator::NotEqual, value.into().0)
    }

    /// `FIELD CIDR`, where `field` is a constructor such as `Field::Saddr`.
    pub fn in_cidr(self, field: fn(Family) -> Field, cidr: IpNet) -> Self {
        self.compare_cidr(field, Operator::Equal, cidr)
    }

    /// `FIELD != CIDR`. Packets of the other family do not match.
    pub fn not_in_cidr(self, field: fn(Family) -> Field, cidr: IpNet) -> Self {
        self.compare_cidr(field, Operator::NotEqual, cidr)
    }

    /// `FIELD FIRST-LAST`.
    pub fn in_port_range(self, field: Field, ports: RangeInclusive<u16>) -> Self {
        self.load(&[field])
            .compare(Operator::GreatherThanEqual, Value::port(*ports.start()).0)
            .compare(Operator::LessThanEqual, Value::port(*ports.end()).0)
    }

    /// `iifname "PREFIX*"` or `oifname "PREFIX*"`.
    pub fn has_prefix(self, field: Field, prefix: &str) -> Self {
        self.load(&[field]).compare(Operator::Equal, prefix.into())
    }

    /// `iifname != "PREFIX*"` or `oifname != "PREFIX*"`.
    pub fn lacks_prefix(self, field: Field, prefix: &str) -> Self {
        self.load(&[field]).compare(Operator::NotEqual, prefix.into())
    }

    /// `FIELD & BITS != 0`.
    pub fn has_any_bit(self, field: Field, bits: u32) -> Self {
        self.load(&[field]).bitwise(bits, 0).compare(Operator::NotEqual, Value::integer(0).0)
    }

    /// `FIELD & BITS == 0`.
    pub fn has_no_bit(self, field: Field, bits: u32) -> Self {
        self.load(&[field]).bitwise(bits, 0).compare(Operator::Equal, Value::integer(0).0)
    }

    /// `FIELD . FIELD @SET`.
    pub fn in_set(self, key: &[Field], set: &str) -> Self {
        self.load(key).push(expression::set_contains(set))
    }

    /// `FIELD . FIELD != @SET`.
    pub fn not_in_set(self, key: &[Field], set: &str) -> Self {
        self.load(key).push(expression::set_lacks(set))
    }

    /// `icmpv6 type nd-neighbor-solicit-nd-neighbor-advert`. Unlike ARP, IPv6 address resolution passes the IP hooks.
    pub fn is_neighbor_discovery(self) -> Self {
        self.family(Family::Ipv6)
            .load(&[Field::Protocol])
            .compare(Operator::Equal, vec![IPPROTO_ICMPV6])
            .push(expression::load_icmp_type())
            .compare(Operator::GreatherThanEqual, vec![ND_NEIGHBOR_SOLICIT])
            .compare(Operator::LessThanEqual, vec![ND_NEIGHBOR_ADVERT])
    }

    /// `fib saddr . iif oif missing`: the source is not routed through the input link. Only for prerouting, and on newer kernels
    /// input and forward.
    pub fn fails_reverse_path(self) -> Self {
        self.push(expression::load_reverse_path()).compare(Operator::Equal, Value::integer(0).0)
    }
}

/// Statements.
impl Rule {
    /// `accept`, `drop`, `return`, `jump` or `goto`.
    pub fn verdict(self, verdict: Verdict) -> Self {
        self.push(expression::verdict(&verdict))
    }

    /// `FIELD . FIELD vmap @MAP`.
    pub fn verdict_from_map(self, key: &[Field], map: &str) -> Self {
        self.load(key).push(expression::load_from_map(map, VERDICT_REGISTER))
    }

    /// `meta mark set meta mark | BITS`.
    pub fn set_mark_bits(self, bits: u32) -> Self {
        self.load(&[Field::Mark]).bitwise(!bits, bits).push(expression::store_mark())
    }

    /// `meta mark set meta mark & ~BITS`.
    pub fn clear_mark_bits(self, bits: u32) -> Self {
        self.load(&[Field::Mark]).bitwise(!bits, 0).push(expression::store_mark())
    }

    /// `update @SET { KEY }`, or `update @MAP { KEY : DATA }` if `data` is not empty. The set must be
    /// [dynamic](crate::SetSpec::dynamic). An existing element gets a new timeout but keeps its data.
    pub fn update(self, set: &str, key: &[Field], data: &[Field]) -> Self {
        let data_register = (!data.is_empty()).then(|| register_after(key));
        self.load(&[key, data].concat()).push(expression::update_set(set, data_register))
    }

    /// `dnat to IP:PORT`.
    pub fn dnat(self, target: SocketAddr) -> Self {
        let family = Family::of(target.ip());
        let port_register = register_after(&[Field::Daddr(family)]);
        self.family(family)
            .push(expression::load_constant(Value::from(target.ip()).0, FIRST_REGISTER))
            .push(expression::load_constant(Value::port(target.port()).0, port_register))
            .push(expression::dnat(family, port_register))
    }

    /// `dnat to FIELD . FIELD map @MAP`, where the map's data is an IP and a port.
    pub fn dnat_from_map(self, family: Family, key: &[Field], map: &str) -> Self {
        self.family(family)
            .load(key)
            .push(expression::load_from_map(map, FIRST_REGISTER))
            .push(expression::dnat(family, register_after(&[Field::Daddr(family)])))
    }

    /// `tproxy to IP:PORT`: delivers the unchanged packet to the `IP_TRANSPARENT` socket at `target`. Only for prerouting.
    pub fn tproxy(self, target: SocketAddr) -> Self {
        let family = Family::of(target.ip());
        let port_register = register_after(&[Field::Daddr(family)]);
        self.family(family)
            .push(expression::load_constant(Value::from(target.ip()).0, FIRST_REGISTER))
            .push(expression::load_constant(Value::port(target.port()).0, port_register))
            .push(expression::tproxy(family, port_register))
    }

    /// `log group GROUP`: copies the packet to a [`PacketLog`](crate::PacketLog). Needs `CONFIG_NFT_LOG`.
    pub fn log(self, group: u16) -> Self {
        self.push(expression::log(group))
    }

    /// `masquerade fully-random`.
    pub fn masquerade(self) -> Self {
        self.push(expression::masquerade())
    }

    /// `reject`, with ICMP port unreachable.
    pub fn reject(self) -> Self {
        self.push(expression::reject_with_port_unreachable())
    }

    /// `meta l4proto tcp reject with tcp reset`. Unlike ICMP errors, resets are not rate-limited.
    pub fn reject_with_tcp_reset(self) -> Self {
        self.equal(Field::Protocol, Protocol::Tcp).push(expression::reject_with_tcp_reset())
    }
}

impl Rule {
    fn push(mut self, expression: Expressions) -> Self {
        self.expressions.push(expression);
        self
    }

    /// Loads `fields` into consecutive registers.
    fn load(self, fields: &[Field]) -> Self {
        let rule = fields.iter().filter_map(|field| field.family()).fold(self, Self::family);
        let loads =
            fields.iter().enumerate().map(|(index, field)| expression::load(*field, register_after(&fields[..index])));
        loads.fold(rule, Self::push)
    }

    fn compare(self, operator: Operator, value: Vec<u8>) -> Self {
        self.push(expression::compare(operator, value))
    }

    fn compare_cidr(self, field: fn(Family) -> Field, operator: Operator, cidr: IpNet) -> Self {
        let mask = Value::from(cidr.netmask()).0;
        let xor = vec![0; mask.len()];
        self.load(&[field(Family::of(cidr.addr()))])
            .push(expression::bitwise(mask, xor))
            .compare(operator, Value::from(cidr.network()).0)
    }

    fn bitwise(self, mask: u32, xor: u32) -> Self {
        self.push(expression::bitwise(Value::integer(mask).0, Value::integer(xor).0))
    }
}

/// The first register that is free after `fields` were loaded.
fn register_after(fields: &[Field]) -> u32 {
    FIRST_REGISTER + fields.iter().map(|field| field.bytes().div_ceil(REGISTER_BYTES) as u32).sum::<u32>()
}
