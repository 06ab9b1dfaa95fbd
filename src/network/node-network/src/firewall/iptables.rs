//! Accept rules in the `filter` table of iptables.
//!
//! They are written by the host's own `iptables`, because iptables-nft refuses to list a table with rules that it would have encoded
//! differently. The jump to them comes after the host's own rules, so an administrator's explicit drop rules in the same built-in
//! chain still apply.

use std::{
    fs,
    io::{self, Write},
    process::{Command, Stdio},
};

use cluster_network::{
    Backend,
    node::{LINK_LOCAL_IPV4, LINK_PREFIX, MASQUERADE_MARK, POD_LINK_PREFIX},
};
use nftables::Family;

use crate::{Config, Error, links::VXLAN_PORT};

/// The built-in chains, and Coracle's chain for each.
const CHAINS: [(&str, &str); 2] = [("FORWARD", "CORACLE-FORWARD"), ("INPUT", "CORACLE-INPUT")];
/// Waits this many seconds for the lock of iptables-legacy.
const WAIT: [&str; 2] = ["-w", "5"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Nft,
    Legacy,
}

/// One of the four independent `filter` tables of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Iptables {
    pub mode: Mode,
    pub family: Family,
}

impl Iptables {
    /// The legacy tables that exist. Running the command would create them.
    pub fn legacy_in_use() -> impl Iterator<Item = Self> {
        [(Family::Ipv4, "ip"), (Family::Ipv6, "ip6")].into_iter().filter_map(|(family, name)| {
            let tables = fs::read_to_string(format!("/proc/thread-self/net/{name}_tables_names")).ok()?;
            tables.lines().any(|table| table == "filter").then_some(Self { mode: Mode::Legacy, family })
        })
    }

    /// Adds Coracle's chains where a built-in chain drops by default, and removes them elsewhere. Returns `false` if the command is
    /// not installed.
    pub fn allow_pod_traffic(self, config: &Config) -> Result<bool, Error> {
        self.update(accept_rules(config, self.family))
    }

    /// Returns `false` if the command is not installed.
    pub fn remove_chains(self) -> Result<bool, Error> {
        self.update(Default::default())
    }

    /// Returns the output of `iptables -S`, or `None` if the command is not installed.
    pub fn list(self) -> Result<Option<String>, Error> {
        self.program().as_deref().map(list).transpose()
    }

    fn update(self, rules: [Vec<String>; 2]) -> Result<bool, Error> {
        let Some(program) = self.program() else { return Ok(false) };
        let listing = list(&program)?;

        let commands: Vec<_> = CHAINS
            .iter()
            .zip(&rules)
            .flat_map(|((built_in, own), rules)| commands(&listing, built_in, own, rules))
            .collect();
        if !commands.is_empty() {
            tracing::info!(program, "updating Coracle's rules in the host's firewall");
            let input = format!("*filter\n{}\nCOMMIT\n", commands.join("\n"));
            run(&format!("{program}-restore"), &[&WAIT[..], &["--noflush"]].concat(), &input)?;
        }
        Ok(true)
    }

    /// Some distributions install only one mode, under the plain name.
    pub fn program(self) -> Option<String> {
        let plain = if self.family == Family::Ipv4 { "iptables" } else { "ip6tables" };
        let suffix = if self.mode == Mode::Nft { "nft" } else { "legacy" };
        let has_mode = |version: String| version.contains("nf_tables") == (self.mode == Mode::Nft);
        [format!("{plain}-{suffix}"), plain.to_owned()]
            .into_iter()
            .find(|program| run(program, &["--version"], "").is_ok_and(has_mode))
    }
}

/// The matches of the accept rules for each of [`CHAINS`], as `iptables -S` prints them.
fn accept_rules(config: &Config, family: Family) -> [Vec<String>; 2] {
    let Some(pods) = config.network.pods.iter().find(|cidr| Family::of(cidr.addr()) == family) else {
        return Default::default();
    };

    let mut forward = vec![
        "-m conntrack --ctstate RELATED,ESTABLISHED".to_owned(),
        format!("-i {LINK_PREFIX}+"),
        format!("-d {pods}"),
        format!("-m mark --mark {MASQUERADE_MARK:#x}/{MASQUERADE_MARK:#x}"),
    ];
    if config.has_external_cni {
        forward.push(format!("-s {pods}"));
    }

    // Pods reach the host through Services, which include the API server. Its other ports stay closed to them.
    let mut input = vec![format!("-s {pods} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT")];
    match family {
        Family::Ipv6 => input.push(format!("-i {POD_LINK_PREFIX}+ -p ipv6-icmp")),
        // Coracle's own table limits the sources of both.
        Family::Ipv4 => {
            input.push(format!("-d {LINK_LOCAL_IPV4}/32"));
            if config.network.backend != Backend::Tls {
                input.push(format!("-p udp -m udp --dport {VXLAN_PORT}"));
            }
        }
    }
    [forward, input]
}

/// Returns the input for `iptables-restore` that makes the chain `own` accept `matches`, given the output of `iptables -S`.
fn commands(listing: &str, built_in: &str, own: &str, matches: &[String]) -> Vec<String> {
    let rules_of = |chain: &str| {
        let prefix = format!("-A {chain} ");
        listing.lines().filter_map(|line| line.strip_prefix(&prefix)).collect::<Vec<_>>()
    };
    let has_line = |wanted: String| listing.lines().any(|line| line == wanted);
    let jump = format!("-j {own}");
    let rules = rules_of(built_in);
    let others: Vec<_> = rules.iter().copied().filter(|rule| *rule != jump).collect();
    let delete_jumps = vec![format!("-D {built_in} {jump}"); rules.len() - others.len()];
    // Creates or flushes the chain.
    let declaration = format!(":{own} - [0:0]");

    let final_rule = others.iter().position(|rule| is_final(rule));
    let drops = final_rule.is_some() || has_line(format!("-P {built_in} DROP"));
    if !drops || matches.is_empty() {
        let exists = has_line(format!("-N {own}"));
        return if exists { [vec![declaration], delete_jumps, vec![format!("-X {own}")]].concat() } else { Vec::new() };
    }

    let current = rules_of(own);
    let position = final_rule.unwrap_or(others.len());
    let is_current = current.len() == matches.len()
        && current.iter().zip(matches).all(|(rule, wanted)| has_same_addresses(rule, wanted));
    let is_reached = rules.iter().take(position + 1).any(|rule| *rule == jump);
    if is_current && is_reached {
        return Vec::new();
    }

    let accepts = matches.iter().map(|rule| format!("-A {own} {rule} -j ACCEPT")).collect();
    [vec![declaration], accepts, delete_jumps, vec![format!("-I {built_in} {} {jump}", position + 1)]].concat()
}

/// Versions of iptables print matches differently, but agree on addresses and link names, which come first.
fn has_same_addresses(listed: &str, wanted: &str) -> bool {
    listed.split(' ').take(2).eq(wanted.split(' ').take(2))
}

/// Whether a rule drops all remaining packets, or starts ufw's logging and rejecting of them.
fn is_final(rule: &str) -> bool {
    ["-j DROP", "-j REJECT", "-j ufw-after-", "-j ufw6-after-"].iter().any(|target| rule.starts_with(target))
}

fn list(program: &str) -> Result<String, Error> {
    run(program, &[&WAIT[..], &["-S"]].concat(), "")
}

fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, Error> {
    let execute = || {
        let mut child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // The input fits the pipe's buffer. If the command exits without reading it, its status reports the cause.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        let output = child.wait_with_output()?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
        }
    };
    execute().map_err(Error::host::<io::Error>(format!("run {program} {}", arguments.join(" "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forward(listing: &[&str]) -> Vec<String> {
        commands(&listing.join("\n"), "FORWARD", "OWN", &["-d 10.32.0.0/12".to_owned()])
    }

    #[test]
    fn accepting_chain_is_left_alone() {
        assert!(forward(&["-P FORWARD ACCEPT", "-A FORWARD -s 192.0.2.1/32 -j DROP"]).is_empty());
    }

    #[test]
    fn jump_follows_explicit_rules_and_precedes_the_final_one() {
        let explicit = "-A FORWARD -d 192.0.2.1/32 -j DROP";
        for (policy, last) in [
            ("-P FORWARD DROP", ""),
            ("-P FORWARD ACCEPT", "-A FORWARD -j REJECT --reject-with icmp-host-prohibited"),
            ("-P FORWARD DROP", "-A FORWARD -j ufw-after-forward"),
        ] {
            let expected = [":OWN - [0:0]", "-A OWN -d 10.32.0.0/12 -j ACCEPT", "-I FORWARD 2 -j OWN"];
            assert_eq!(forward(&[policy, explicit, last]), expected);
        }
    }

    #[test]
    fn unreachable_jump_and_outdated_rules_are_replaced() {
        let current = "-A OWN -d 10.32.0.0/12 -j ACCEPT";
        let jump = "-A FORWARD -j OWN";
        assert!(forward(&["-P FORWARD DROP", "-N OWN", jump, current]).is_empty());

        let expected = [":OWN - [0:0]", current, "-D FORWARD -j OWN", "-I FORWARD 1 -j OWN"];
        assert_eq!(forward(&["-P FORWARD DROP", "-N OWN", "-A FORWARD -j DROP", jump, current]), expected);
        assert_eq!(forward(&["-P FORWARD DROP", "-N OWN", jump, "-A OWN -d 10.48.0.0/12 -j ACCEPT"]), expected);
    }
}
