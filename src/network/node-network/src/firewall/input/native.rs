//! Evaluates the expressions of an nftables table for a probe, as the kernel does for a packet.
//!
//! A register's byte is `None` if the probe leaves it open, as it does the source address. Such a value equals nothing and is in
//! no set.

use std::{cell::RefCell, cmp::Ordering, collections::BTreeMap, net::IpAddr, ops::Range};

use netlink_packet_core::{DefaultNla, NLA_HEADER_SIZE, Nla};
use netlink_packet_netfilter::{
    NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{
        self as nft, Bitwise, Cmp, DataAttribute, Expressions, Immediate, ListAttribute, Lookup, Meta, MetaKey,
        NfTablesMessage, Operator, Payload, Register, RuleAttribute, RuleMessage, SetElementAttribute, SetElementFlags,
        SetElementList, SetElementMessage, VerdictAttribute,
    },
};
use nftables::Family;
use nix::libc::{
    IFNAMSIZ, NFPROTO_IPV4, NFPROTO_IPV6, NFT_CMP_NEQ, NFT_CT_STATE, NFT_CT_STATUS, NFT_LIMIT_F_INV, NFT_LOOKUP_F_INV,
    RTN_LOCAL,
};

use super::{Probe, Ruleset, Verdict};
use crate::{
    Error,
    firewall::native::{ForeignChain, NF_DROP, dump, expressions, find},
};

const NF_ACCEPT: u32 = 1;
const REGISTER_BYTES: usize = 64;
/// Each field of a concatenation is padded to a multiple of this size.
const WORD_BYTES: usize = 4;

const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const TCP_SYN: u8 = 0x02;
const CT_STATE_NEW: u32 = 1 << 3;

// The attributes of the expressions that `netlink-packet-netfilter` does not decode.
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_FIB_DREG: u16 = 1;
const NFTA_FIB_RESULT: u16 = 2;
const NFTA_FIB_FLAGS: u16 = 3;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_FIB_F_DADDR: u32 = 1 << 1;
const NFTA_LIMIT_FLAGS: u16 = 5;
const NFTA_RANGE_SREG: u16 = 1;
const NFTA_RANGE_OP: u16 = 2;
const NFTA_RANGE_FROM_DATA: u16 = 3;
const NFTA_RANGE_TO_DATA: u16 = 4;

/// The rules of a table, and the sets that probes have needed so far.
pub struct Table {
    family: NetfilterProtoFamily,
    name: String,
    rules: Vec<RuleMessage>,
    sets: RefCell<BTreeMap<String, Vec<Element>>>,
}

struct Element {
    key: Vec<u8>,
    /// The upper bounds of an interval of concatenations.
    key_end: Option<Vec<u8>>,
    /// Whether `key` is the first value after an interval.
    is_interval_end: bool,
    /// The data of a verdict map.
    verdict: Option<Verdict>,
}

/// The result of an expression that does not end its rule with a mismatch.
enum Step {
    Next,
    Verdict(Verdict),
}

impl Table {
    pub fn read(chain: &ForeignChain) -> Result<Self, Error> {
        let rules = chain.read_table_rules().map_err(Error::host(format!("list nftables table {}", chain.table)))?;
        Ok(Self { family: chain.family, name: chain.table.clone(), rules, sets: RefCell::default() })
    }

    /// Returns `None` if the rule does not match, or has no verdict.
    fn evaluate(&self, rule: &RuleMessage, probe: &Probe<'_>) -> Option<Verdict> {
        let mut registers = Registers([None; REGISTER_BYTES]);
        for (name, data) in expressions(rule) {
            let step = match (name, data) {
                ("counter" | "log", _) => Step::Next,
                ("reject", _) => Step::Verdict(Verdict::Deny),
                // The program behind a queue may accept the packet.
                ("queue", _) => Step::Verdict(Verdict::Accept),
                (_, Some(Expressions::Immediate(attributes))) => match find!(attributes, Immediate::Data)? {
                    DataAttribute::Verdict(attributes) => Step::Verdict(verdict(attributes)?),
                    _ => registers.store(*find!(attributes, Immediate::DestinationRegister)?, None)?,
                },
                (_, Some(Expressions::Meta(attributes))) => registers.meta(attributes, probe)?,
                (_, Some(Expressions::Payload(attributes))) => registers.payload(attributes, probe)?,
                (_, Some(Expressions::Bitwise(attributes))) => registers.bitwise(attributes)?,
                (_, Some(Expressions::Cmp(attributes))) => registers.compare(attributes)?,
                (_, Some(Expressions::Lookup(attributes))) => self.lookup(attributes, &registers)?,
                (_, Some(Expressions::Other { attributes, .. })) => registers.other(name, attributes)?,
                _ => return None,
            };
            if let Step::Verdict(verdict) = step {
                return Some(verdict);
            }
        }
        None
    }

    fn lookup(&self, attributes: &[Lookup], registers: &Registers) -> Option<Step> {
        let name = find!(attributes, Lookup::Set)?;
        let source = *find!(attributes, Lookup::SourceRegister)?;
        let flags = find!(attributes, Lookup::Flags).copied().unwrap_or_default();
        let is_inverted = flags & NFT_LOOKUP_F_INV.unsigned_abs() != 0;
        // Sets of source addresses can be large, and need not be read.
        if registers.load(source, 1).is_none() {
            return is_inverted.then_some(Step::Next);
        }

        let mut sets = self.sets.borrow_mut();
        let elements = sets.entry(name.clone()).or_insert_with(|| self.read_set(name));
        let key = elements.first().and_then(|element| registers.load(source, element.key.len()));
        match key.and_then(|key| find_element(elements, &key)) {
            Some(element) => (!is_inverted).then(|| element.verdict.clone().map_or(Step::Next, Step::Verdict)),
            None => is_inverted.then_some(Step::Next),
        }
    }

    /// A set that cannot be read has usually just been deleted, and is treated as empty.
    fn read_set(&self, name: &str) -> Vec<Element> {
        let attributes = vec![SetElementList::Table(self.name.clone()), SetElementList::Set(name.to_owned())];
        let messages = dump(self.family, NfTablesMessage::GetSetElement(SetElementMessage { attributes }))
            .inspect_err(|error| tracing::debug!(%error, table = self.name, set = name, "failed to list nftables set"))
            .unwrap_or_default();

        let lists = messages.iter().filter_map(|message| match &message.inner {
            NetfilterMessageInner::NfTables(NfTablesMessage::NewSetElement(set)) => {
                find!(set.attributes, SetElementList::Elements)
            }
            _ => None,
        });
        lists.flatten().filter_map(Element::parse).collect()
    }
}

impl Ruleset for Table {
    fn verdicts(&self, chain: &str, probe: &Probe<'_>) -> impl Iterator<Item = Verdict> {
        let is_in_chain =
            move |rule: &&RuleMessage| find!(rule.attributes, RuleAttribute::Chain).is_some_and(|name| name == chain);
        self.rules.iter().filter(is_in_chain).map(|rule| self.evaluate(rule, probe).unwrap_or(Verdict::Continue))
    }
}

impl Element {
    fn parse(element: &ListAttribute<SetElementAttribute>) -> Option<Self> {
        let ListAttribute::Element(attributes) = element else { return None };
        let flags = find!(attributes, SetElementAttribute::Flags).copied().unwrap_or_default();
        Some(Self {
            key: data_value(find!(attributes, SetElementAttribute::Key)?)?.to_vec(),
            key_end: find!(attributes, SetElementAttribute::KeyEnd).and_then(|nested| nested.first()).map(raw_value),
            is_interval_end: flags.contains(SetElementFlags::IntervalEnd),
            verdict: match find!(attributes, SetElementAttribute::Data) {
                Some(DataAttribute::Verdict(attributes)) => verdict(attributes),
                _ => None,
            },
        })
    }

    fn matches(&self, key: &[u8]) -> bool {
        let Some(key_end) = &self.key_end else { return self.key == key };
        let bounds = self.key.chunks(WORD_BYTES).zip(key_end.chunks(WORD_BYTES));
        key.chunks(WORD_BYTES).zip(bounds).all(|(field, (first, last))| first <= field && field <= last)
    }
}

fn find_element<'a>(elements: &'a [Element], key: &[u8]) -> Option<&'a Element> {
    if !elements.iter().any(|element| element.is_interval_end) {
        return elements.iter().find(|element| element.matches(key));
    }

    // Where one interval ends and the next starts, the start counts.
    let below = elements.iter().filter(|element| element.key.as_slice() <= key);
    below.max_by_key(|&element| (&element.key, !element.is_interval_end)).filter(|element| !element.is_interval_end)
}

struct Registers([Option<u8>; REGISTER_BYTES]);

impl Registers {
    fn range(register: Register, length: usize) -> Option<Range<usize>> {
        let start = match usize::try_from(u32::from(register)).ok()? {
            number @ 1..=4 => (number - 1) * 4 * WORD_BYTES,
            number @ 8..=23 => (number - 8) * WORD_BYTES,
            _ => return None,
        };
        Some(start..start + length)
    }

    /// Returns `None` if any byte is unknown.
    fn load(&self, register: Register, length: usize) -> Option<Vec<u8>> {
        self.0.get(Self::range(register, length)?)?.iter().copied().collect()
    }

    /// A concatenation fills the registers in order, so an unknown value can invalidate all later ones.
    fn store(&mut self, register: Register, value: Option<Vec<u8>>) -> Option<Step> {
        let Some(mut value) = value else {
            self.0.get_mut(Self::range(register, 0)?.start..)?.fill(None);
            return Some(Step::Next);
        };

        value.resize(value.len().next_multiple_of(WORD_BYTES), 0);
        let bytes = self.0.get_mut(Self::range(register, value.len())?)?;
        bytes.iter_mut().zip(value).for_each(|(byte, value)| *byte = Some(value));
        Some(Step::Next)
    }

    fn meta(&mut self, attributes: &[Meta], probe: &Probe<'_>) -> Option<Step> {
        // Without a destination, the expression sets a property of the packet.
        let Some(destination) = find!(attributes, Meta::DestinationRegister) else { return Some(Step::Next) };
        let value = match find!(attributes, Meta::Key)? {
            MetaKey::Nfproto => byte(if probe.family == Family::Ipv4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 }),
            MetaKey::L4Proto => byte(probe.protocol),
            MetaKey::Iif => probe.link.map(|link| link.index.to_ne_bytes().into()),
            MetaKey::Iifname => probe.link.map(|link| {
                let mut name = link.name.as_bytes().to_vec();
                name.resize(IFNAMSIZ, 0);
                name
            }),
            _ => None,
        };
        self.store(*destination, value)
    }

    fn payload(&mut self, attributes: &[Payload], probe: &Probe<'_>) -> Option<Step> {
        let Some(destination) = find!(attributes, Payload::DestinationRegister) else { return Some(Step::Next) };
        let length = usize::try_from(*find!(attributes, Payload::Len)?).ok()?;

        let field = match (*find!(attributes, Payload::Base)?, *find!(attributes, Payload::Offset)?, probe.family) {
            (NETWORK_HEADER, 9, Family::Ipv4) | (NETWORK_HEADER, 6, Family::Ipv6) => byte(probe.protocol),
            (NETWORK_HEADER, 16, Family::Ipv4) | (NETWORK_HEADER, 24, Family::Ipv6) => probe.destination.map(octets),
            (TRANSPORT_HEADER, 2, _) => Some(probe.port.to_be_bytes().into()),
            (TRANSPORT_HEADER, 13, _) => Some(vec![TCP_SYN]),
            _ => None,
        };
        // A match of a CIDR may load only its prefix.
        self.store(*destination, field.and_then(|field| Some(field.get(..length)?.to_vec())))
    }

    fn bitwise(&mut self, attributes: &[Bitwise]) -> Option<Step> {
        let mask = data_value(find!(attributes, Bitwise::Mask)?)?;
        let xor = data_value(find!(attributes, Bitwise::Xor)?)?;
        let source = self.load(*find!(attributes, Bitwise::SourceRegister)?, mask.len());
        let value = source
            .map(|source| source.iter().zip(mask).zip(xor).map(|((byte, mask), xor)| (byte & mask) ^ xor).collect());
        self.store(*find!(attributes, Bitwise::DestinationRegister)?, value)
    }

    fn compare(&self, attributes: &[Cmp]) -> Option<Step> {
        let operand = data_value(find!(attributes, Cmp::Data)?)?;
        let value = self.load(*find!(attributes, Cmp::SourceRegister)?, operand.len());
        let ordering = value.map(|value| value.as_slice().cmp(operand));

        let holds = match find!(attributes, Cmp::Op)? {
            Operator::Equal => ordering.is_some_and(Ordering::is_eq),
            Operator::NotEqual => ordering.is_none_or(Ordering::is_ne),
            Operator::LessThan => ordering.is_some_and(Ordering::is_lt),
            Operator::LessThanEqual => ordering.is_some_and(Ordering::is_le),
            Operator::GreaterThan => ordering.is_some_and(Ordering::is_gt),
            Operator::GreatherThanEqual => ordering.is_some_and(Ordering::is_ge),
            _ => false,
        };
        holds.then_some(Step::Next)
    }

    fn other(&mut self, name: &str, attributes: &[DefaultNla]) -> Option<Step> {
        let bytes = |kind| attributes.iter().find(|attribute| attribute.kind() == kind).map(raw_value);
        let number = |kind| Some(u32::from_be_bytes(bytes(kind)?.try_into().ok()?));
        let word = |value: u32| value.to_ne_bytes().to_vec();

        match name {
            "ct" => {
                let value = match i32::try_from(number(NFTA_CT_KEY)?).ok()? {
                    NFT_CT_STATE => Some(word(CT_STATE_NEW)),
                    NFT_CT_STATUS => Some(word(0)),
                    _ => None,
                };
                self.store(number(NFTA_CT_DREG)?.into(), value)
            }
            "fib" => {
                let is_destination_type = number(NFTA_FIB_RESULT)? == NFT_FIB_RESULT_ADDRTYPE
                    && number(NFTA_FIB_FLAGS)? & NFTA_FIB_F_DADDR != 0;
                self.store(number(NFTA_FIB_DREG)?.into(), is_destination_type.then(|| word(RTN_LOCAL.into())))
            }
            // The probe is below every rate limit.
            "limit" => (number(NFTA_LIMIT_FLAGS)? & NFT_LIMIT_F_INV.unsigned_abs() == 0).then_some(Step::Next),
            "range" => {
                let bound = |kind| nested_value(&bytes(kind)?);
                let first = bound(NFTA_RANGE_FROM_DATA)?;
                let last = bound(NFTA_RANGE_TO_DATA)?;
                let value = self.load(number(NFTA_RANGE_SREG)?.into(), first.len());
                let is_inside = value.is_some_and(|value| (first..=last).contains(&value));
                let is_inverted = number(NFTA_RANGE_OP)? == NFT_CMP_NEQ.unsigned_abs();
                (is_inside != is_inverted).then_some(Step::Next)
            }
            _ => None,
        }
    }
}

fn verdict(attributes: &[VerdictAttribute]) -> Option<Verdict> {
    let chain = || find!(attributes, VerdictAttribute::Chain).cloned();
    match find!(attributes, VerdictAttribute::Code)? {
        nft::Verdict::Other(NF_ACCEPT) => Some(Verdict::Accept),
        nft::Verdict::Other(NF_DROP) => Some(Verdict::Deny),
        nft::Verdict::Return => Some(Verdict::Return),
        nft::Verdict::Jump => chain().map(Verdict::Jump),
        nft::Verdict::Goto => chain().map(Verdict::Goto),
        _ => None,
    }
}

fn data_value(data: &DataAttribute) -> Option<&[u8]> {
    if let DataAttribute::Value(value) = data { Some(value) } else { None }
}

fn raw_value(attribute: &DefaultNla) -> Vec<u8> {
    let mut value = vec![0; attribute.value_len()];
    attribute.emit_value(&mut value);
    value
}

/// The value of the first attribute in `nested`, without its padding.
fn nested_value(nested: &[u8]) -> Option<Vec<u8>> {
    let length = u16::from_ne_bytes(*nested.first_chunk()?);
    Some(nested.get(NLA_HEADER_SIZE..usize::from(length))?.to_vec())
}

fn byte(number: i32) -> Option<Vec<u8>> {
    u8::try_from(number).ok().map(|byte| vec![byte])
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}
