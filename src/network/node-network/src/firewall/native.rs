//! Finds the nftables chains of other programs that drop Pod traffic.

use std::{future, io};

use cluster_network::{
    DualStack, Problem,
    node::{LINK_LOCAL_IPV4, LINK_PREFIX, MASQUERADE_MARK},
};
use netlink::{Connection, Monitor, NETLINK_NETFILTER, Notification};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{
        ChainAttribute, ChainMessage, Cmp, DataAttribute, ExpressionAttribute, Expressions, Hook, HookNumber,
        Immediate, InetHookNumber, ListAttribute, NfTablesMessage, RuleAttribute, RuleMessage, SetElementList, Verdict,
        VerdictAttribute,
    },
};
use nftables::Family;

use crate::{Error, links::VXLAN_PORT, report::degraded};

const NFNLGRP_NFTABLES: u32 = 7;
pub const NF_DROP: u32 = 0;
const FIREWALLD_TABLE: &str = "firewalld";

macro_rules! find {
    ($attributes:expr, $variant:path) => {
        $attributes.iter().find_map(|attribute| if let $variant(value) = attribute { Some(value) } else { None })
    };
}
pub(super) use find;

/// A base chain on the forward or input hook, in a table that is not Coracle's.
#[derive(Debug)]
pub struct ForeignChain {
    pub family: NetfilterProtoFamily,
    pub table: String,
    pub name: String,
    pub is_forward: bool,
    pub has_drop_policy: bool,
}

pub fn foreign_chains() -> Result<Vec<ForeignChain>, Error> {
    let request = NfTablesMessage::GetChain(ChainMessage { attributes: Vec::new() });
    let chains = dump(NetfilterProtoFamily::Unspec, request).map_err(Error::host("list nftables chains"))?;
    Ok(chains.iter().filter_map(ForeignChain::parse).collect())
}

impl ForeignChain {
    fn parse(message: &NetfilterMessage) -> Option<Self> {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewChain(chain)) = &message.inner else { return None };
        let is_forward = match find!(find!(chain.attributes, ChainAttribute::Hook)?, Hook::Number)? {
            HookNumber::Inet(InetHookNumber::Forward) | HookNumber::Other(2) => true,
            HookNumber::Inet(InetHookNumber::LocalIn) | HookNumber::Other(1) => false,
            _ => return None,
        };

        Some(Self {
            family: message.header.family,
            table: find!(chain.attributes, ChainAttribute::Table)
                .filter(|table| !table.starts_with(LINK_PREFIX))?
                .clone(),
            name: find!(chain.attributes, ChainAttribute::Name)?.clone(),
            is_forward,
            has_drop_policy: find!(chain.attributes, ChainAttribute::Policy) == Some(&NF_DROP),
        })
    }

    /// Whether the chain sees packets of the Pods' IP families.
    pub fn filters(&self, pods: DualStack) -> bool {
        pods.iter().any(|cidr| self.sees(Family::of(cidr.addr())))
    }

    /// Whether the chain sees packets of `family`.
    pub fn sees(&self, family: Family) -> bool {
        match self.family {
            NetfilterProtoFamily::Inet => true,
            NetfilterProtoFamily::IPv4 => family == Family::Ipv4,
            NetfilterProtoFamily::IPv6 => family == Family::Ipv6,
            _ => false,
        }
    }

    /// The IP family, if this is a built-in chain in the `filter` table of iptables-nft.
    pub fn iptables_family(&self) -> Option<Family> {
        match (self.family, self.table.as_str(), self.name.as_str()) {
            (NetfilterProtoFamily::IPv4, "filter", "FORWARD" | "INPUT") => Some(Family::Ipv4),
            (NetfilterProtoFamily::IPv6, "filter", "FORWARD" | "INPUT") => Some(Family::Ipv6),
            _ => None,
        }
    }

    /// Reports the chain if it drops by default and has no rule for Coracle's links.
    pub fn problem(&self, pods: DualStack) -> Option<Problem> {
        let rules = self.table_rules();
        let own_rules = || rules.iter().filter(|rule| find!(rule.attributes, RuleAttribute::Chain) == Some(&self.name));
        let drops = self.has_drop_policy || own_rules().any(drops_everything);

        // A rule in a regular chain counts for every base chain, because jumps are not followed.
        let other_hook = if self.is_forward { "input" } else { "forward" };
        let applies = |rule: &&RuleMessage| {
            let chain = find!(rule.attributes, RuleAttribute::Chain);
            chain.is_some_and(|chain| *chain == self.name || !chain.to_lowercase().contains(other_hook))
        };
        let is_blocking = drops && !rules.iter().filter(applies).any(mentions_coracle);
        is_blocking.then(|| degraded("FirewallDropsPodTraffic", self.message(pods)))
    }

    fn message(&self, pods: DualStack) -> String {
        if self.table == FIREWALLD_TABLE {
            let sources: String = pods.iter().map(|cidr| format!(" --add-source={cidr}")).collect();
            return format!(
                "firewalld rejects Pod traffic; run `firewall-cmd --permanent --zone=trusted --add-interface={LINK_PREFIX}+`, \
                 `firewall-cmd --permanent --zone=trusted{sources}`, `firewall-cmd --permanent --add-port={VXLAN_PORT}/udp` and \
                 `firewall-cmd --reload`"
            );
        }

        let family = match self.family {
            NetfilterProtoFamily::IPv4 => "ip",
            NetfilterProtoFamily::IPv6 => "ip6",
            _ => "inet",
        };
        let mut rules = vec![format!("iifname \"{LINK_PREFIX}*\""), "ct state established,related".to_owned()];
        if self.is_forward {
            let cidrs = pods.iter().map(|cidr| (if cidr.addr().is_ipv4() { "ip" } else { "ip6" }, cidr));
            let cidrs = cidrs.filter(|(protocol, _)| family == "inet" || family == *protocol);
            rules.extend(cidrs.map(|(protocol, cidr)| format!("{protocol} daddr {cidr}")));
            rules.push(format!("meta mark & {MASQUERADE_MARK:#x} != 0"));
        } else if family != "ip6" {
            rules.extend([format!("ip daddr {LINK_LOCAL_IPV4}"), format!("udp dport {VXLAN_PORT}")]);
        }

        let rules: Vec<_> = rules.iter().map(|rule| format!("`{rule} accept`")).collect();
        format!(
            "the {} chain {:?} of the nftables table {family} {:?} drops Pod traffic; add these rules to it and to the host's \
             nftables configuration: {}",
            if self.is_forward { "forward" } else { "input" },
            self.name,
            self.table,
            rules.join(", ")
        )
    }

    /// If the rules cannot be read, the chain is judged by its policy.
    fn table_rules(&self) -> Vec<RuleMessage> {
        self.read_table_rules().unwrap_or_else(|error| {
            tracing::debug!(%error, table = self.table, "failed to list nftables rules");
            Vec::new()
        })
    }

    /// Returns the rules of all chains in this chain's table.
    pub fn read_table_rules(&self) -> io::Result<Vec<RuleMessage>> {
        let request =
            NfTablesMessage::GetRule(RuleMessage { attributes: vec![RuleAttribute::Table(self.table.clone())] });
        let messages = dump(self.family, request)?;

        let rule = |message: NetfilterMessage| match message.inner {
            NetfilterMessageInner::NfTables(NfTablesMessage::NewRule(rule)) => Some(rule),
            _ => None,
        };
        Ok(messages.into_iter().filter_map(rule).collect())
    }
}

/// The name and the attributes of each expression.
pub fn expressions(rule: &RuleMessage) -> impl Iterator<Item = (&str, Option<&Expressions>)> {
    find!(rule.attributes, RuleAttribute::Expressions).into_iter().flatten().filter_map(|element| {
        let ListAttribute::Element(attributes) = element else { return None };
        Some((find!(attributes, ExpressionAttribute::Name)?.as_str(), find!(attributes, ExpressionAttribute::Data)))
    })
}

fn drops_everything(rule: &RuleMessage) -> bool {
    match expressions(rule).find(|(name, _)| !matches!(*name, "counter" | "log")) {
        Some(("reject", _)) => true,
        Some((_, Some(Expressions::Immediate(attributes)))) => matches!(
            find!(attributes, Immediate::Data),
            Some(DataAttribute::Verdict(verdict)) if verdict.contains(&VerdictAttribute::Code(Verdict::Other(NF_DROP)))
        ),
        _ => false,
    }
}

/// Whether a rule matches the name of one of Coracle's links, or has `coracle` in its comment.
fn mentions_coracle(rule: &RuleMessage) -> bool {
    let mentions = |bytes: &[u8]| {
        bytes.windows(LINK_PREFIX.len()).any(|window| window.eq_ignore_ascii_case(LINK_PREFIX.as_bytes()))
    };
    let compares = expressions(rule).any(|(_, data)| {
        let Some(Expressions::Cmp(attributes)) = data else { return false };
        matches!(find!(attributes, Cmp::Data), Some(DataAttribute::Value(value)) if mentions(value))
    });
    compares || find!(rule.attributes, RuleAttribute::UserData).is_some_and(|comment| mentions(comment))
}

pub fn dump(family: NetfilterProtoFamily, request: NfTablesMessage) -> io::Result<Vec<NetfilterMessage>> {
    Ok(Connection::open(NETLINK_NETFILTER)?.dump(NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), request))?)
}

/// Notifications of changes to the chains, rules and sets of other programs.
#[derive(Debug)]
pub struct RulesetEvents(Monitor);

impl RulesetEvents {
    pub fn open() -> io::Result<Self> {
        Monitor::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES]).map(Self)
    }

    /// Cancel safe.
    pub async fn changed(&mut self) {
        loop {
            match self.0.next().await {
                Ok(Notification::Changes(changes)) if !changes.iter().any(is_foreign_change) => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::error!(%error, "failed to monitor the host's firewall");
                    return future::pending().await;
                }
            }
        }
    }

    /// Discards the changes so far, before a dump that includes them.
    pub fn discard(&self) {
        self.0.discard_queued();
    }
}

fn is_foreign_change(message: &NetfilterMessage) -> bool {
    use NfTablesMessage::{DeleteChain, DeleteRule, DeleteSetElement, NewChain, NewRule, NewSetElement};

    let table = match &message.inner {
        NetfilterMessageInner::NfTables(NewChain(chain) | DeleteChain(chain)) => {
            find!(chain.attributes, ChainAttribute::Table)
        }
        NetfilterMessageInner::NfTables(NewRule(rule) | DeleteRule(rule)) => {
            find!(rule.attributes, RuleAttribute::Table)
        }
        NetfilterMessageInner::NfTables(NewSetElement(set) | DeleteSetElement(set)) => {
            find!(set.attributes, SetElementList::Table)
        }
        _ => None,
    };
    table.is_some_and(|table| !table.starts_with(LINK_PREFIX))
}
