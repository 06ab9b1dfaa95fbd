//! Constructors of the kernel's expressions. Attribute numbers are those of `linux/netfilter/nf_tables.h`.

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    Bitwise, Cmp, DataAttribute, Expressions, Immediate, Lookup, Meta, MetaKey, Operator, Payload, Register,
};

use crate::{Family, Field, Verdict};

/// `NFT_REG32_00`. Every statement loads its operands from this register upwards.
pub const FIRST_REGISTER: u32 = 8;
/// `NFT_REG_VERDICT`.
pub const VERDICT_REGISTER: u32 = 0;

const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;

const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_DIRECTION: u16 = 3;
const NFT_CT_STATE: u32 = 0;
const NFT_CT_STATUS: u32 = 2;
const NFT_CT_PROTO_DST: u32 = 12;
const NFT_CT_SRC_IP: u32 = 19;
const NFT_CT_DST_IP: u32 = 20;
const NFT_CT_SRC_IP6: u32 = 21;
const NFT_CT_DST_IP6: u32 = 22;
const IP_CT_DIR_ORIGINAL: u8 = 0;

const NFTA_FIB_DREG: u16 = 1;
const NFTA_FIB_RESULT: u16 = 2;
const NFTA_FIB_FLAGS: u16 = 3;
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_FIB_F_SADDR: u32 = 1 << 0;
const NFTA_FIB_F_DADDR: u32 = 1 << 1;
const NFTA_FIB_F_IIF: u32 = 1 << 3;

const NFTA_NG_DREG: u16 = 1;
const NFTA_NG_MODULUS: u16 = 2;
const NFTA_NG_TYPE: u16 = 3;
const NFT_NG_RANDOM: u32 = 1;

const NFT_LOOKUP_F_INV: u32 = 1;

const NFTA_DYNSET_SET_NAME: u16 = 1;
const NFTA_DYNSET_OP: u16 = 3;
const NFTA_DYNSET_SREG_KEY: u16 = 4;
const NFTA_DYNSET_SREG_DATA: u16 = 5;
const NFT_DYNSET_OP_UPDATE: u32 = 1;

const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFT_NAT_DNAT: u32 = 1;

const NFTA_TPROXY_FAMILY: u16 = 1;
const NFTA_TPROXY_REG_ADDR: u16 = 2;
const NFTA_TPROXY_REG_PORT: u16 = 3;

const NFTA_MASQ_FLAGS: u16 = 1;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;

const NFTA_LOG_GROUP: u16 = 1;

const NFTA_REJECT_TYPE: u16 = 1;
const NFTA_REJECT_ICMP_CODE: u16 = 2;
const NFT_REJECT_TCP_RST: u32 = 1;
const NFT_REJECT_ICMPX_UNREACH: u32 = 2;
const NFT_REJECT_ICMPX_PORT_UNREACH: u8 = 1;

pub fn load(field: Field, register: u32) -> Expressions {
    let payload = |base, offset| {
        let register = Payload::DestinationRegister(register.into());
        let length = Payload::Len(field.bytes() as u32);
        Expressions::Payload(vec![register, Payload::Base(base), Payload::Offset(offset), length])
    };
    let ct = |key| other("ct", [integer(NFTA_CT_DREG, register), integer(NFTA_CT_KEY, key)]);
    let ct_original = |key| {
        let direction = DefaultNla::new(NFTA_CT_DIRECTION, vec![IP_CT_DIR_ORIGINAL]);
        other("ct", [integer(NFTA_CT_DREG, register), integer(NFTA_CT_KEY, key), direction])
    };

    match field {
        Field::Saddr(Family::Ipv4) => payload(NFT_PAYLOAD_NETWORK_HEADER, 12),
        Field::Daddr(Family::Ipv4) => payload(NFT_PAYLOAD_NETWORK_HEADER, 16),
        Field::Saddr(Family::Ipv6) => payload(NFT_PAYLOAD_NETWORK_HEADER, 8),
        Field::Daddr(Family::Ipv6) => payload(NFT_PAYLOAD_NETWORK_HEADER, 24),
        Field::Sport => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0),
        Field::Dport => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2),
        Field::VxlanId => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 12),
        Field::Protocol => meta(MetaKey::L4Proto, register),
        Field::Iifname => meta(MetaKey::Iifname, register),
        Field::Oifname => meta(MetaKey::Oifname, register),
        Field::Mark => meta(MetaKey::Mark, register),
        Field::CtState => ct(NFT_CT_STATE),
        Field::CtStatus => ct(NFT_CT_STATUS),
        Field::OriginalSaddr(Family::Ipv4) => ct_original(NFT_CT_SRC_IP),
        Field::OriginalDaddr(Family::Ipv4) => ct_original(NFT_CT_DST_IP),
        Field::OriginalSaddr(Family::Ipv6) => ct_original(NFT_CT_SRC_IP6),
        Field::OriginalDaddr(Family::Ipv6) => ct_original(NFT_CT_DST_IP6),
        Field::OriginalDport => ct_original(NFT_CT_PROTO_DST),
        Field::SaddrType => fib(NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_SADDR, register),
        Field::DaddrType => fib(NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR, register),
        Field::Random(modulus) => other(
            "numgen",
            [integer(NFTA_NG_DREG, register), integer(NFTA_NG_MODULUS, modulus), integer(NFTA_NG_TYPE, NFT_NG_RANDOM)],
        ),
    }
}

pub fn load_icmp_type() -> Expressions {
    let register = Payload::DestinationRegister(FIRST_REGISTER.into());
    Expressions::Payload(vec![
        register,
        Payload::Base(NFT_PAYLOAD_TRANSPORT_HEADER),
        Payload::Offset(0),
        Payload::Len(1),
    ])
}

pub fn load_family() -> Expressions {
    meta(MetaKey::Nfproto, FIRST_REGISTER)
}

/// Loads the index of the input link if the route to the source leads through it, and otherwise 0.
pub fn load_reverse_path() -> Expressions {
    fib(NFT_FIB_RESULT_OIF, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF, FIRST_REGISTER)
}

pub fn load_constant(value: Vec<u8>, register: u32) -> Expressions {
    immediate(DataAttribute::Value(value), register)
}

pub fn store_mark() -> Expressions {
    Expressions::Meta(vec![Meta::Key(MetaKey::Mark), Meta::SourceRegister(FIRST_REGISTER.into())])
}

/// Compares only as many bytes as `value` has.
pub fn compare(operator: Operator, value: Vec<u8>) -> Expressions {
    let value = Cmp::Data(DataAttribute::Value(value));
    Expressions::Cmp(vec![Cmp::SourceRegister(FIRST_REGISTER.into()), Cmp::Op(operator), value])
}

/// Computes `(register & mask) ^ xor`.
pub fn bitwise(mask: Vec<u8>, xor: Vec<u8>) -> Expressions {
    Expressions::Bitwise(vec![
        Bitwise::SourceRegister(FIRST_REGISTER.into()),
        Bitwise::DestinationRegister(FIRST_REGISTER.into()),
        Bitwise::Length(mask.len() as u32),
        Bitwise::Mask(DataAttribute::Value(mask)),
        Bitwise::Xor(DataAttribute::Value(xor)),
    ])
}

pub fn set_contains(set: &str) -> Expressions {
    lookup(set, Lookup::Flags(0))
}

pub fn set_lacks(set: &str) -> Expressions {
    lookup(set, Lookup::Flags(NFT_LOOKUP_F_INV))
}

pub fn load_from_map(map: &str, register: u32) -> Expressions {
    lookup(map, Lookup::DestinationRegister(register.into()))
}

pub fn update_set(set: &str, data_register: Option<u32>) -> Expressions {
    let attributes = [
        DefaultNla::new(NFTA_DYNSET_SET_NAME, [set.as_bytes(), &[0]].concat()),
        integer(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE),
        integer(NFTA_DYNSET_SREG_KEY, FIRST_REGISTER),
    ];
    other(
        "dynset",
        attributes.into_iter().chain(data_register.map(|register| integer(NFTA_DYNSET_SREG_DATA, register))),
    )
}

pub fn dnat(family: Family, port_register: u32) -> Expressions {
    other(
        "nat",
        [
            integer(NFTA_NAT_TYPE, NFT_NAT_DNAT),
            integer(NFTA_NAT_FAMILY, family as u32),
            integer(NFTA_NAT_REG_ADDR_MIN, FIRST_REGISTER),
            integer(NFTA_NAT_REG_PROTO_MIN, port_register),
        ],
    )
}

pub fn tproxy(family: Family, port_register: u32) -> Expressions {
    other(
        "tproxy",
        [
            integer(NFTA_TPROXY_FAMILY, family as u32),
            integer(NFTA_TPROXY_REG_ADDR, FIRST_REGISTER),
            integer(NFTA_TPROXY_REG_PORT, port_register),
        ],
    )
}

pub fn log(group: u16) -> Expressions {
    other("log", [DefaultNla::new(NFTA_LOG_GROUP, group.to_be_bytes().to_vec())])
}

pub fn masquerade() -> Expressions {
    other("masq", [integer(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY)])
}

pub fn reject_with_port_unreachable() -> Expressions {
    let code = DefaultNla::new(NFTA_REJECT_ICMP_CODE, vec![NFT_REJECT_ICMPX_PORT_UNREACH]);
    other("reject", [integer(NFTA_REJECT_TYPE, NFT_REJECT_ICMPX_UNREACH), code])
}

pub fn reject_with_tcp_reset() -> Expressions {
    other("reject", [integer(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST)])
}

pub fn verdict(verdict: &Verdict) -> Expressions {
    immediate(verdict.to_attribute(), VERDICT_REGISTER)
}

fn immediate(data: DataAttribute, register: u32) -> Expressions {
    Expressions::Immediate(vec![Immediate::DestinationRegister(Register::from(register)), Immediate::Data(data)])
}

fn meta(key: MetaKey, register: u32) -> Expressions {
    Expressions::Meta(vec![Meta::Key(key), Meta::DestinationRegister(register.into())])
}

fn fib(result: u32, flags: u32, register: u32) -> Expressions {
    other("fib", [integer(NFTA_FIB_DREG, register), integer(NFTA_FIB_RESULT, result), integer(NFTA_FIB_FLAGS, flags)])
}

fn lookup(set: &str, option: Lookup) -> Expressions {
    Expressions::Lookup(vec![Lookup::Set(set.to_owned()), Lookup::SourceRegister(FIRST_REGISTER.into()), option])
}

/// An expression for which `netlink-packet-netfilter` has no type.
fn other(name: &str, attributes: impl IntoIterator<Item = DefaultNla>) -> Expressions {
    Expressions::Other { expression_type: name.to_owned(), attributes: attributes.into_iter().collect() }
}

fn integer(kind: u16, value: u32) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().to_vec())
}
