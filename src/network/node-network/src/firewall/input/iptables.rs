//! Evaluates the output of `iptables -S` for a probe.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use nix::libc::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};

use super::{Probe, Ruleset, Verdict};

/// A `filter` table.
pub struct Listing {
    /// The rules of each chain, split into words.
    chains: BTreeMap<String, Vec<Vec<String>>>,
    has_drop_policy: bool,
}

impl Listing {
    pub fn parse(text: &str) -> Self {
        let mut chains: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (chain, rule) in text.lines().filter_map(|line| line.strip_prefix("-A ")?.split_once(' ')) {
            chains.entry(chain.to_owned()).or_default().push(words(rule));
        }
        Self { chains, has_drop_policy: text.lines().any(|line| line == "-P INPUT DROP") }
    }

    pub fn denies_input(&self, probe: &Probe<'_>) -> bool {
        self.denies("INPUT", self.has_drop_policy, probe)
    }
}

impl Ruleset for Listing {
    fn verdicts(&self, chain: &str, probe: &Probe<'_>) -> impl Iterator<Item = Verdict> {
        self.chains.get(chain).into_iter().flatten().map(|rule| evaluate(rule, probe).unwrap_or(Verdict::Continue))
    }
}

/// Splits a rule at the spaces outside quotes.
fn words(rule: &str) -> Vec<String> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = |character: char| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        character == ' ' && !is_quoted
    };
    rule.split(is_separator).map(str::to_owned).collect()
}

/// Returns `None` if the rule does not match, or has no target.
fn evaluate(rule: &[String], probe: &Probe<'_>) -> Option<Verdict> {
    let mut words = rule.iter().map(String::as_str);
    loop {
        let word = words.next()?;
        let is_inverted = word == "!";
        let option = if is_inverted { words.next()? } else { word };
        let value = words.next()?;
        let has = |name: &str| value.split(',').any(|item| item == name);

        let matches = match option {
            "-j" => return Some(target(value)),
            "-g" => return Some(Verdict::Goto(value.to_owned())),
            // The probe is below every rate limit.
            "-m" | "--comment" | "--limit" | "--limit-burst" => true,
            "-s" | "--src-range" | "--sport" | "--sports" => false,
            "-d" => probe.destination.is_some_and(|ip| contains_ip(value, ip)),
            "-i" => probe.link.is_some_and(|link| matches_link(value, &link.name)),
            "-p" => protocol_number(value) == Some(probe.protocol),
            "--dport" | "--dports" | "--ports" => value.split(',').any(|range| contains_port(range, probe.port)),
            "--ctstate" | "--state" => has("NEW"),
            "--dst-type" => has("LOCAL"),
            "--src-type" => has("UNICAST"),
            // The mask is followed by the flags that must be set.
            "--tcp-flags" => words.next()? == if has("SYN") { "SYN" } else { "NONE" },
            _ => return None,
        };
        if matches == is_inverted {
            return None;
        }
    }
}

/// A target such as `LOG` is treated as a jump to an empty chain.
fn target(name: &str) -> Verdict {
    match name {
        // The program behind a queue may accept the packet.
        "ACCEPT" | "NFQUEUE" => Verdict::Accept,
        "DROP" | "REJECT" => Verdict::Deny,
        "RETURN" => Verdict::Return,
        chain => Verdict::Jump(chain.to_owned()),
    }
}

fn protocol_number(name: &str) -> Option<i32> {
    match name {
        "tcp" => Some(IPPROTO_TCP),
        "udp" => Some(IPPROTO_UDP),
        "sctp" => Some(IPPROTO_SCTP),
        number => number.parse().ok(),
    }
}

fn matches_link(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('+').map_or(pattern == name, |prefix| name.starts_with(prefix))
}

fn contains_ip(cidr: &str, ip: IpAddr) -> bool {
    cidr.parse().is_ok_and(|cidr: IpNet| cidr.contains(&ip))
}

fn contains_port(range: &str, port: u16) -> bool {
    let (first, last) = range.split_once(':').unwrap_or((range, range));
    first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
}

#[cfg(test)]
mod tests {
    use nftables::Family;

    use super::*;
    use crate::snapshot::Link;

    /// ufw's layout, abridged.
    pub const UFW: &str = r#"-P INPUT DROP
-A INPUT -s 192.0.2.66/32 -j DROP
-A INPUT -j ufw-before-input
-A INPUT -j ufw-after-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p tcp -m tcp ! --tcp-flags FIN,SYN,RST,ACK SYN -j DROP
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-after-input -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
-A ufw-user-input -p tcp -m tcp --dport 22 -m conntrack --ctstate NEW -m recent --set --name DEFAULT --rsource
-A ufw-user-input -p tcp -m tcp --dport 22 -m recent --update --seconds 30 --hitcount 6 -j REJECT
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 8025 -j DROP
-A ufw-user-input -p tcp -m multiport --dports 80,8000:8100 -m comment --comment "a \" -j DROP" -j ACCEPT
-A ufw-user-input -s 10.0.0.0/8 -p tcp -m tcp --dport 81 -j ACCEPT
-A ufw-user-input -i eth+ -p tcp -m tcp --dport 82 -j ACCEPT
-A ufw-user-input -i wg0 -p tcp -m tcp --dport 83 -j ACCEPT
-A ufw-user-input -d 192.0.2.0/24 -p tcp -m tcp --dport 84 -j ACCEPT
-A ufw-user-input -p udp -m udp --dport 85 -j ACCEPT"#;

    pub fn denies(listing: &str, port: u16) -> bool {
        let link = Link { name: "eth0".to_owned(), ..Link::default() };
        let destination = Some([192, 0, 2, 1].into());
        let probe = Probe { family: Family::Ipv4, protocol: IPPROTO_TCP, destination, port, link: Some(&link) };
        Listing::parse(listing).denies_input(&probe)
    }

    #[test]
    fn ufw_denies_ports_that_are_not_allowed_for_every_client() {
        let ports = [22, 80, 81, 82, 83, 84, 85, 8000, 8025, 8100, 8101];
        let denied: Vec<_> = ports.into_iter().filter(|port| denies(UFW, *port)).collect();
        assert_eq!(denied, [81, 83, 85, 8025, 8101]);
    }

    #[test]
    fn goto_returns_to_the_policy() {
        let listing =
            "-P INPUT ACCEPT\n-A INPUT -g zone\n-A INPUT -j DROP\n-A zone ! -s 10.0.0.0/8 -p tcp --dport 1 -j REJECT";
        assert_eq!([denies(listing, 1), denies(listing, 2)], [true, false]);
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;

    use super::tests::{UFW, denies};

    #[test]
    fn iptables_listing() {
        Fuzzer::new("iptables_listing", [UFW]).run_text(|text| {
            denies(text, 8025);
            Ok(())
        });
    }
}
