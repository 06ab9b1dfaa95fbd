//! Connections that are led elsewhere than they were made to, whoever on this node or in a pod makes them.
//!
//! ```text
//!   table ip coracle-4711 {                    # goes with the process that made it (`flags owner`, since Linux 5.12)
//!     chain pods { type nat hook prerouting priority dstnat; ip daddr 127.64.64.0/18 ip protocol tcp dnat to 127.0.0.1:40123 }
//!     chain node { type nat hook output     priority -100;   ip daddr 127.64.64.0/18 ip protocol tcp dnat to 127.0.0.1:40123 }
//!   }
//! ```
//!
//! Whoever accepts them there sees who made them, and the kernel tells to whom (`SO_ORIGINAL_DST`).

use std::{io, net::Ipv4Addr};

use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    DataAttribute, Expressions, Immediate, InetHookNumber, MetaKey, NfTablesMessage, Operator, Register,
    TableAttribute, TableFlags,
};
use netlink_sys::protocols::NETLINK_NETFILTER;

use super::{
    Range,
    netlink::Connection,
    nft::{DESTINATION, PRIORITY_DESTINATION_NAT, batch, chain, compare, meta, rule, table, within},
};

const TCP: u8 = 6;
/// What the kernel's `nat` is told, each with its value: to change the destination, of IPv4, to what these registers hold.
const NAT: [(u16, u32); 4] = [(1, 1), (2, 2), (3, ADDRESS), (5, PORT)];
const ADDRESS: u32 = 1;
const PORT: u32 = 2;

/// Leads connections elsewhere for as long as it exists.
#[derive(Debug)]
pub struct Redirect {
    /// The kernel takes the rules away with it.
    _owner: Connection,
}

impl Redirect {
    /// Leads what is new of TCP to `ranges` to this port of 127.0.0.1, from now on.
    ///
    /// # Errors
    /// When this kernel cannot, or this user may not.
    pub fn new(ranges: &[Range], port: u16) -> io::Result<Self> {
        let mut owner = Connection::open(NETLINK_NETFILTER)?;
        // No other connection has this number.
        let name = format!("coracle-{}", owner.number());
        let mut own = table(&name);
        own.attributes.push(TableAttribute::Flags(TableFlags::Owner));
        let mut put = vec![NfTablesMessage::NewTable(own)];
        for (from, hook) in [("pods", InetHookNumber::PreRouting), ("node", InetHookNumber::LocalOut)] {
            put.push(chain(&name, from, "nat", hook, PRIORITY_DESTINATION_NAT));
            put.extend(ranges.iter().map(|range| rule(&name, from, lead(*range, port))));
        }

        batch(&mut owner, put)?;
        Ok(Self { _owner: owner })
    }
}

fn lead(range: Range, port: u16) -> Vec<Expressions> {
    let load = |register: u32, value: &[u8]| {
        let value = DataAttribute::Value(value.to_vec());
        Expressions::Immediate(vec![Immediate::DestinationRegister(Register::from(register)), Immediate::Data(value)])
    };

    let nat = NAT.map(|(kind, value)| DefaultNla::new(kind, value.to_be_bytes().to_vec()));
    let to = [
        meta(MetaKey::L4Proto),
        compare(Operator::Equal, &[TCP]),
        load(ADDRESS, &Ipv4Addr::LOCALHOST.octets()),
        load(PORT, &port.to_be_bytes()),
        Expressions::Other { expression_type: "nat".to_owned(), attributes: nat.to_vec() },
    ];
    within(range, DESTINATION).into_iter().chain(to).collect()
}
