//! Finds the networking features that the running kernel lacks.
//!
//! A kernel's configuration is often unreadable, and does not tell whether a module is installed. Each feature is
//! therefore used once, in a scratch network namespace. That loads its module, and changes nothing else on the host.
//!
//! All nftables features share one transaction, and are tried separately only if it fails. The transaction is
//! committed, because the kernel waits for an RCU grace period when it aborts one.

mod catalog;
mod probes;
#[cfg(test)]
mod tests;

use std::{fmt, io, sync::mpsc, thread, time::Duration};

use cluster_network::{Backend, ClusterNetwork, Problems};
use component_base::{Backoff, blocking};
use netlink::{Connection, NETLINK_NETFILTER};
use nftables::Table;
use nix::{
    errno::Errno,
    sched::{CloneFlags, unshare},
};

use self::catalog::{FEATURES, NETWORK_NAMESPACES, NFTABLES};
use crate::report::degraded;

const PROBLEM: &str = "node-network/kernel-features";
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

/// The part of Coracle that needs a [`Feature`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Every node of the kernel datapath, including its Services and hostPorts.
    Datapath,
    /// The Pod links of the built-in runtime, without CNI plugins.
    PodLinks,
    /// NetworkPolicy, and moving UDP flows when endpoints change.
    Conntrack,
    /// Waking a workload with a dropped SYN, and noticing a failed peer early.
    PacketLog,
    /// The shared listener of HTTP Pods, and UDP in the tunnel of the userspace datapath.
    Tproxy,
    /// Traffic between nodes that is not routed directly.
    Vxlan,
    /// `--network-backend tls`.
    TlsBackend,
    /// IPv6 CIDRs.
    DualStack,
    /// IPv6 on the Pod links of the built-in runtime, without CNI plugins.
    DualStackPodLinks,
    /// Services with SCTP ports.
    Sctp,
    /// `--virtual-ip`.
    VirtualIp,
}

impl Purpose {
    /// The purposes of a node of the kernel datapath in any cluster.
    pub fn basic(has_external_cni: bool) -> Vec<Self> {
        if has_external_cni { vec![Self::Datapath] } else { vec![Self::Datapath, Self::PodLinks] }
    }

    /// The purposes of a node of the kernel datapath in a cluster with `network`.
    pub fn required(network: &ClusterNetwork, has_external_cni: bool) -> Vec<Self> {
        let mut purposes = Self::basic(has_external_cni);
        if network.pods.ipv6.is_some() {
            purposes.push(Self::DualStack);
            purposes.extend((!has_external_cni).then_some(Self::DualStackPodLinks));
        }
        purposes.extend(match network.backend {
            Backend::Auto => None,
            Backend::Vxlan => Some(Self::Vxlan),
            Backend::Tls => Some(Self::TlsBackend),
        });
        purposes
    }

    /// Whether only an option or a manifest that names this purpose leads to its use.
    pub fn is_opt_in(self) -> bool {
        matches!(self, Self::TlsBackend | Self::DualStack | Self::DualStackPodLinks | Self::Sctp | Self::VirtualIp)
    }
}

/// Formats as a noun phrase that can follow "needed for".
impl fmt::Display for Purpose {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Datapath => "the kernel datapath",
            Self::PodLinks => "the kernel datapath without CNI plugins",
            Self::Conntrack => "NetworkPolicy, and moving UDP flows to new endpoints",
            Self::PacketLog => "waking workloads on a dropped SYN, and noticing failed nodes early",
            Self::Tproxy => "HTTP Pods without a socket each, and UDP between nodes in the userspace datapath",
            Self::Vxlan => "nodes on different segments, and IPv6 between nodes",
            Self::TlsBackend => "--network-backend tls",
            Self::DualStack => "dual-stack clusters",
            Self::DualStackPodLinks => "dual-stack clusters without CNI plugins",
            Self::Sctp => "SCTP Services",
            Self::VirtualIp => "the virtual IP",
        })
    }
}

/// A networking feature that a kernel can be built without.
#[derive(Debug)]
pub struct Feature {
    /// A noun phrase, such as `masquerading`.
    pub name: &'static str,
    /// The build options that enable it.
    pub options: &'static [&'static str],
    /// The modules that contain it. Empty if it can only be built in.
    pub modules: &'static [&'static str],
    /// The part of Coracle that needs it.
    pub purpose: Purpose,
    probe: Probe,
}

#[derive(Debug, Clone, Copy)]
enum Probe {
    /// Adds chains or sets that use the feature, under names that no other probe has.
    Nftables(fn(&mut Table)),
    /// Uses the feature in the current network namespace.
    Syscalls(fn() -> io::Result<()>),
}

impl Feature {
    /// The action that provides the feature.
    pub fn fix(&self) -> String {
        let options = self.options.join(" and ");
        match self.modules {
            [] => format!("use a kernel with {options}"),
            [module] => format!("install the module {module}, or use a kernel with {options}"),
            modules => format!("install the modules {}, or use a kernel with {options}", modules.join(" and ")),
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({})", self.name, self.options.join(", "))
    }
}

/// The reason that a check has not passed.
#[derive(Debug, thiserror::Error)]
pub enum FeatureError {
    /// The kernel lacks these features, of which there is at least one.
    #[error("the kernel lacks {}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Missing(Vec<&'static Feature>),
    /// A probe failed for another reason, such as a lack of privileges or memory.
    #[error("failed to probe the kernel for {feature}: {source}")]
    Inconclusive {
        /// The feature's name.
        feature: &'static str,
        /// The underlying error.
        source: io::Error,
    },
}

/// Checks the features that `purposes` need. Blocks for a few milliseconds, or while modules load. Requires root.
///
/// # Errors
/// Fails if a feature is missing or cannot be probed.
pub fn check(purposes: &[Purpose]) -> Result<(), FeatureError> {
    check_features(FEATURES.iter().copied().filter(|feature| purposes.contains(&feature.purpose)).collect())
}

/// Like [`check`], for all purposes.
///
/// # Errors
/// Fails if a feature is missing or cannot be probed.
pub fn check_all() -> Result<(), FeatureError> {
    check_features(FEATURES.to_vec())
}

/// Reports a problem for as long as the kernel lacks a feature that `purposes` need. Installing a module resolves it.
pub(crate) async fn report(purposes: Vec<Purpose>, problems: Problems) {
    let mut backoff = BACKOFF;
    loop {
        let purposes = purposes.clone();
        match blocking::run(move || check(&purposes)).await {
            Ok(()) => return problems.clear(PROBLEM),
            Err(error @ FeatureError::Inconclusive { .. }) => {
                problems.clear(PROBLEM);
                return tracing::warn!("{error}");
            }
            Err(missing) => {
                let message = format!("{missing}; `coracle doctor` names the modules to install");
                problems.set(PROBLEM, degraded("KernelFeatureMissing", message));
            }
        }
        backoff.wait().await;
    }
}

fn check_features(features: Vec<&'static Feature>) -> Result<(), FeatureError> {
    if features.is_empty() {
        return Ok(());
    }

    let (sender, receiver) = mpsc::channel();
    // The thread is not joined, because closing a netfilter socket can wait for an RCU grace period.
    let thread = thread::Builder::new().name("kernel-probe".to_owned()).spawn(move || {
        let mut prober = Prober::default();
        let _ = sender.send(prober.run(&features));
    });

    let inconclusive = |source| FeatureError::Inconclusive { feature: NETWORK_NAMESPACES.name, source };
    thread.map_err(inconclusive)?;
    let missing = receiver.recv().map_err(|error| inconclusive(io::Error::other(error)))??;
    if missing.is_empty() { Ok(()) } else { Err(FeatureError::Missing(missing)) }
}

/// Moves its thread to a scratch namespace, and runs probes there.
#[derive(Default)]
struct Prober {
    netfilter: Option<Connection>,
}

impl Prober {
    /// Returns the missing ones of `features`, in their order. Without nftables, its expressions are not listed.
    fn run(&mut self, features: &[&'static Feature]) -> Result<Vec<&'static Feature>, FeatureError> {
        if !is_present(&NETWORK_NAMESPACES, unshare(CloneFlags::CLONE_NEWNET).map_err(Into::into))? {
            return Ok(vec![&NETWORK_NAMESPACES]);
        }

        let mut missing = Vec::new();
        let mut remaining = features.to_vec();
        let uses_nftables = |feature: &&Feature| matches!(feature.probe, Probe::Nftables(_));
        if features.iter().any(uses_nftables) {
            let has_all = self.commit(features).is_ok();
            if !has_all && !is_present(&NFTABLES, self.commit(&[&NFTABLES]))? {
                missing.push(&NFTABLES);
            }
            if has_all || !missing.is_empty() {
                remaining.retain(|feature| !uses_nftables(feature));
            }
        }

        for feature in remaining {
            let result = match feature.probe {
                Probe::Nftables(_) => self.commit(&[feature]),
                Probe::Syscalls(probe) => probe(),
            };
            if !is_present(feature, result)? {
                missing.push(feature);
            }
        }
        Ok(missing)
    }

    /// Commits a table with the nftables probes of `features`.
    fn commit(&mut self, features: &[&Feature]) -> io::Result<()> {
        let mut table = Table::new("probe");
        for feature in features {
            if let Probe::Nftables(define) = feature.probe {
                define(&mut table);
            }
        }

        let connection = match &mut self.netfilter {
            Some(connection) => connection,
            empty => empty.insert(Connection::open(NETLINK_NETFILTER)?),
        };
        table.commit_blocking(connection).map_err(probes::io_error)
    }
}

/// Interprets the result of a probe. Each subsystem has its own errno for a feature that it does not know.
fn is_present(feature: &Feature, result: io::Result<()>) -> Result<bool, FeatureError> {
    use Errno::{EAFNOSUPPORT, EINVAL, ENODEV, ENOENT, EOPNOTSUPP, EPROTONOSUPPORT};

    let Err(source) = result else { return Ok(true) };
    match source.raw_os_error().map(Errno::from_raw) {
        Some(EAFNOSUPPORT | EINVAL | ENODEV | ENOENT | EOPNOTSUPP | EPROTONOSUPPORT) => Ok(false),
        _ => Err(FeatureError::Inconclusive { feature: feature.name, source }),
    }
}
