//! Requests about nftables, by which the kernel drops and redirects what passes.

use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterProtoFamily,
    nftables::{
        Bitwise, ChainAttribute, ChainMessage, Cmp, DataAttribute, Expressions, Hook, HookNumber, InetHookNumber, Meta,
        MetaKey, NfTablesMessage, Operator, Payload, Register, RuleAttribute, RuleMessage, TableAttribute,
        TableMessage,
    },
    none::ControlMessage,
};

use super::{Range, netlink::Connection};

/// As `nft` calls them.
pub const PRIORITY_RAW: i32 = -300;
pub const PRIORITY_DESTINATION_NAT: i32 = -100;
pub const PRIORITY_SOURCE_NAT: i32 = 100;
/// Where an IPv4 header has its addresses.
pub const SOURCE: u32 = 12;
pub const DESTINATION: u32 = 16;
const NETWORK_HEADER: u32 = 1;
const NFNL_SUBSYS_NFTABLES: u16 = 10;

/// All of it or nothing.
pub fn batch(connection: &mut Connection, messages: Vec<NfTablesMessage>) -> io::Result<()> {
    let control = |message: ControlMessage| {
        let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, NFNL_SUBSYS_NFTABLES);
        (NetfilterMessage::new(header, message), 0)
    };
    let asked = messages.into_iter().map(|asked| (message(asked), NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL));
    let begin = std::iter::once(control(ControlMessage::BatchBegin));
    let requests = begin.chain(asked).chain([control(ControlMessage::BatchEnd)]);
    connection.ask(requests.collect()).map(|_| ())
}

pub fn message(message: NfTablesMessage) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, 0), message)
}

pub fn table(name: &str) -> TableMessage {
    TableMessage { attributes: vec![TableAttribute::Name(name.to_owned())] }
}

pub fn chain(table: &str, name: &str, kind: &str, hook: InetHookNumber, priority: i32) -> NfTablesMessage {
    let hook = vec![Hook::Number(HookNumber::Inet(hook)), Hook::Priority(priority.cast_unsigned())];
    let attributes = vec![
        ChainAttribute::Table(table.to_owned()),
        ChainAttribute::Name(name.to_owned()),
        ChainAttribute::Hook(hook),
        ChainAttribute::Type(kind.to_owned()),
    ];
    NfTablesMessage::NewChain(ChainMessage { attributes })
}

pub fn rule(table: &str, chain: &str, expressions: Vec<Expressions>) -> NfTablesMessage {
    let attributes = vec![
        RuleAttribute::Table(table.to_owned()),
        RuleAttribute::Chain(chain.to_owned()),
        RuleAttribute::Expressions(expressions.into_iter().map(Into::into).collect()),
    ];
    NfTablesMessage::NewRule(RuleMessage { attributes })
}

pub fn meta(key: MetaKey) -> Expressions {
    Expressions::Meta(vec![Meta::Key(key), Meta::DestinationRegister(Register::Reg1)])
}

/// What has an address of `range` at this place of its header.
pub fn within(range: Range, place: u32) -> [Expressions; 3] {
    let address = Expressions::Payload(vec![
        Payload::DestinationRegister(Register::Reg1),
        Payload::Base(NETWORK_HEADER),
        Payload::Offset(place),
        Payload::Len(4),
    ]);

    let mask = Expressions::Bitwise(vec![
        Bitwise::SourceRegister(Register::Reg1),
        Bitwise::DestinationRegister(Register::Reg1),
        Bitwise::Length(4),
        Bitwise::Mask(DataAttribute::Value(range.mask().octets().to_vec())),
        Bitwise::Xor(DataAttribute::Value(vec![0; 4])),
    ]);
    [address, mask, compare(Operator::Equal, &range.first.octets())]
}

/// With the beginning of what was loaded, where `with` is shorter.
pub fn compare(operator: Operator, with: &[u8]) -> Expressions {
    let with = DataAttribute::Value(with.to_vec());
    Expressions::Cmp(vec![Cmp::SourceRegister(Register::Reg1), Cmp::Op(operator), Cmp::Data(with)])
}
