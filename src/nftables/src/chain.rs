//! Chains and their hooks.

use netlink_packet_netfilter::nftables::{self as wire, ChainAttribute, InetHookNumber};

use crate::Rule;

/// The standard priorities of base chains, as `nft` names them. Lower values run first.
#[allow(missing_docs)]
pub mod priority {
    pub const RAW: i32 = -300;
    pub const MANGLE: i32 = -150;
    pub const DSTNAT: i32 = -100;
    pub const FILTER: i32 = 0;
    pub const SRCNAT: i32 = 100;
}

/// A netfilter hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

/// A list of rules. A base chain is attached to a hook, and its policy is to accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub(crate) base: Option<Base>,
    pub(crate) rules: Vec<Rule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Base {
    kind: &'static str,
    hook: Hook,
    priority: i32,
}

impl Chain {
    /// A chain that only `jump` and `goto` reach.
    pub fn regular(rules: impl IntoIterator<Item = Rule>) -> Self {
        Self { base: None, rules: rules.into_iter().collect() }
    }

    /// A base chain that sees every packet.
    pub fn filter(hook: Hook, priority: i32, rules: impl IntoIterator<Item = Rule>) -> Self {
        Self { base: Some(Base { kind: "filter", hook, priority }), ..Self::regular(rules) }
    }

    /// A base chain that sees the first packet of each connection, and may translate its addresses.
    pub fn nat(hook: Hook, priority: i32, rules: impl IntoIterator<Item = Rule>) -> Self {
        Self { base: Some(Base { kind: "nat", hook, priority }), ..Self::regular(rules) }
    }
}

impl Base {
    pub(crate) fn to_attributes(self) -> [ChainAttribute; 2] {
        let number = match self.hook {
            Hook::Prerouting => InetHookNumber::PreRouting,
            Hook::Input => InetHookNumber::LocalIn,
            Hook::Forward => InetHookNumber::Forward,
            Hook::Output => InetHookNumber::LocalOut,
            Hook::Postrouting => InetHookNumber::PostRouting,
        };
        let hook = vec![wire::Hook::Number(number.into()), wire::Hook::Priority(self.priority.cast_unsigned())];
        [ChainAttribute::Hook(hook), ChainAttribute::Type(self.kind.to_owned())]
    }
}
