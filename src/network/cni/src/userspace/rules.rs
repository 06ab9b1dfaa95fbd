//! The nftables rules that Pod links need in the userspace datapath.
//!
//! ```text
//!   table inet coracle {
//!     chain guard    { type filter hook prerouting priority raw;     iifname "coracle*" ip daddr 127.0.0.0/10 drop }
//!     chain outbound { type nat    hook postrouting priority srcnat; ip saddr 240.0.0.0/4 oifname != "coracle*" masquerade }
//!   }
//! ```
//!
//! `guard` protects servers on the node's 127.0.0.1, which `route_localnet` would expose to Pods. `outbound` hides the aliases.
//!
//! All runtimes on a host share the table, so none owns it: each creates it if it is incomplete and any such link exists, and
//! deletes it if none does.

use std::{fs, io};

use cluster_network::node::LINK_PREFIX;
use netlink::{Connection, Monitor, NETLINK_NETFILTER, Notification};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{NfTablesMessage, RuleAttribute, RuleMessage, TableAttribute, TableMessage},
};
use nftables::{Chain, Field, Hook, Rule, Table, Verdict, priority};

use super::{ALIASES, PRIVATE_LOOPBACK, is_link_name};
use crate::{NetworkError, error::failed};

const TABLE: &str = "coracle";
const RULE_COUNT: usize = 2;
const NFNLGRP_NFTABLES: u32 = 7;

/// Creates the table if a Pod link exists, and deletes it otherwise.
///
/// # Errors
/// Fails without root or nftables.
pub async fn sync_rules() -> Result<(), NetworkError> {
    if !has_links()? && exists() {
        Table::new(TABLE).delete().await?;
    }

    // Checked again, because another runtime may have added a link while the table still existed.
    if has_links()? && !is_installed() {
        table().commit().await.map_err(|error| match error.is_missing_feature() {
            true => NetworkError::NoMasquerading(error),
            false => error.into(),
        })?;
    }
    Ok(())
}

/// Restores the table whenever another program deletes or flushes it. Returns at once without root, when there can be no links.
pub async fn maintain_rules() {
    let monitor = Monitor::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES]);
    let Ok(mut monitor) = monitor.inspect_err(|error| tracing::debug!(%error, "failed to monitor nftables")) else {
        return;
    };

    loop {
        if let Err(error) = sync_rules().await {
            tracing::warn!(%error, "failed to update the nftables rules of Pod links");
        }
        if let Err(error) = deletion(&mut monitor).await {
            return tracing::error!(%error, "failed to monitor nftables");
        }
        monitor.discard_queued();
    }
}

/// Waits until a rule of the table may have been deleted.
async fn deletion(monitor: &mut Monitor) -> io::Result<()> {
    let is_deletion = |message: &NetfilterMessage| match &message.inner {
        NetfilterMessageInner::NfTables(NfTablesMessage::DeleteTable(table)) => {
            table.attributes.contains(&TableAttribute::Name(TABLE.to_owned()))
        }
        NetfilterMessageInner::NfTables(NfTablesMessage::DeleteRule(rule)) => {
            rule.attributes.contains(&RuleAttribute::Table(TABLE.to_owned()))
        }
        _ => false,
    };

    loop {
        match monitor.next().await? {
            Notification::Changes(changes) if !changes.iter().any(is_deletion) => {}
            Notification::Changes(_) | Notification::Lost => return Ok(()),
        }
    }
}

fn table() -> Table {
    let from_pods = Rule::new().has_prefix(Field::Iifname, LINK_PREFIX);
    let guard = from_pods.in_cidr(Field::Daddr, PRIVATE_LOOPBACK.into()).verdict(Verdict::Drop);
    let outbound = Rule::new().in_cidr(Field::Saddr, ALIASES.into()).lacks_prefix(Field::Oifname, LINK_PREFIX);

    let mut table = Table::new(TABLE);
    table.set_chain("guard", Chain::filter(Hook::Prerouting, priority::RAW, [guard]));
    table.set_chain("outbound", Chain::nat(Hook::Postrouting, priority::SRCNAT, [outbound.masquerade()]));
    table
}

fn has_links() -> Result<bool, NetworkError> {
    let links = fs::read_to_string("/proc/thread-self/net/dev").map_err(failed("list links"))?;
    Ok(links.lines().filter_map(|line| line.split_once(':')).any(|(name, _)| is_link_name(name.trim())))
}

/// A query is much cheaper than a transaction, after which the kernel waits for an RCU grace period.
fn is_installed() -> bool {
    let Ok(mut connection) = Connection::open(NETLINK_NETFILTER) else { return false };
    let rules = RuleMessage { attributes: vec![RuleAttribute::Table(TABLE.to_owned())] };
    connection.dump(message(NfTablesMessage::GetRule(rules))).is_ok_and(|rules| rules.len() >= RULE_COUNT)
}

/// [`Table::delete`] notifies other runtimes even if the table does not exist, and each would then repeat it.
fn exists() -> bool {
    let Ok(mut connection) = Connection::open(NETLINK_NETFILTER) else { return false };
    let table = TableMessage { attributes: vec![TableAttribute::Name(TABLE.to_owned())] };
    connection.request([(message(NfTablesMessage::GetTable(table)), 0)]).is_ok()
}

fn message(request: NfTablesMessage) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0), request)
}
