//! The rules that pods with a network of their own need on their node, in a table of their own.
//!
//! ```text
//!   table ip coracle {
//!     chain guard    { type filter hook prerouting priority raw;     iifname "coracle*" ip daddr 127.0.0.0/10 drop }
//!     chain outbound { type nat    hook postrouting priority srcnat; ip saddr 240.0.0.0/4 oifname != "coracle*" masquerade }
//!   }
//! ```
//!
//! **Guard.** Links that carry the cluster's loopback addresses would also carry the node's own, and programs that listen
//! on 127.0.0.1 trust whoever reaches them there.
//!
//! **Outbound.** Nobody outside of the node knows a pod's addresses.

use std::io;

use netlink_packet_core::NLM_F_ACK;
use netlink_packet_netfilter::nftables::{
    DataAttribute, Expressions, Immediate, InetHookNumber, MetaKey, NfTablesMessage, Operator, Register, Verdict,
    VerdictAttribute,
};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;

use super::{
    LINK_PREFIX, Range,
    netlink::{self, Connection},
    nft::{self, DESTINATION, PRIORITY_RAW, PRIORITY_SOURCE_NAT, SOURCE, compare, message, meta, table, within},
};

const TABLE: &str = "coracle";
const DROP: Verdict = Verdict::Other(0);

/// Puts the rules in place, all at once, unless they are there.
///
/// # Errors
/// When this kernel has no such rules, or this user may not set them.
pub fn put(own: Range, aliases: Range) -> io::Result<()> {
    // To ask costs nothing; a change that comes to nothing has the kernel wait for all its processors.
    let there = (message(NfTablesMessage::GetTable(table(TABLE))), NLM_F_ACK);
    if unless(netlink::ask(NETLINK_NETFILTER, vec![there]).map(|_| ()), Errno::ENOENT)? {
        return Ok(());
    }

    let from_pods = [meta(MetaKey::Iifname), compare(Operator::Equal, LINK_PREFIX.as_bytes())];
    let guard = from_pods.into_iter().chain(within(own, DESTINATION)).chain([verdict(DROP)]);

    let to_others = [
        meta(MetaKey::Oifname),
        compare(Operator::NotEqual, LINK_PREFIX.as_bytes()),
        Expressions::Other { expression_type: "masq".to_owned(), attributes: Vec::new() },
    ];
    let outbound = within(aliases, SOURCE).into_iter().chain(to_others);
    let chain = |name, kind, hook, priority| nft::chain(TABLE, name, kind, hook, priority);
    let put = batch(vec![
        NfTablesMessage::NewTable(table(TABLE)),
        chain("guard", "filter", InetHookNumber::PreRouting, PRIORITY_RAW),
        nft::rule(TABLE, "guard", guard.collect()),
        chain("outbound", "nat", InetHookNumber::PostRouting, PRIORITY_SOURCE_NAT),
        nft::rule(TABLE, "outbound", outbound.collect()),
    ]);
    unless(put, Errno::EEXIST).map(|_| ())
}

/// Takes the rules away; false where there are none.
///
/// # Errors
/// When this user may not.
pub fn remove() -> io::Result<bool> {
    unless(batch(vec![NfTablesMessage::DeleteTable(table(TABLE))]), Errno::ENOENT)
}

/// Whether it was done, or did not have to be.
fn unless(done: io::Result<()>, needless: Errno) -> io::Result<bool> {
    match done {
        Err(error) if error.raw_os_error() == Some(needless as i32) => Ok(false),
        done => done.map(|()| true),
    }
}

fn batch(messages: Vec<NfTablesMessage>) -> io::Result<()> {
    nft::batch(&mut Connection::open(NETLINK_NETFILTER)?, messages)
}

fn verdict(verdict: Verdict) -> Expressions {
    let verdict = DataAttribute::Verdict(vec![VerdictAttribute::Code(verdict)]);
    Expressions::Immediate(vec![Immediate::DestinationRegister(Register::Verdict), Immediate::Data(verdict)])
}
