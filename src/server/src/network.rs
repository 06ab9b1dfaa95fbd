//! The ranges that addresses inside the cluster come from.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use fs_utils::files;
use serde::{Deserialize, Serialize};

/// The network that a server first ran with, beside its identity.
const FILE: &str = "network.json";

/// Addresses and names inside the cluster; alike on all its servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Network {
    /// Pods' addresses, CIDR.
    pub cluster_cidr: String,
    /// How many bits of a pod's address name its node.
    pub node_mask: u8,
    /// Services' addresses, CIDR.
    pub service_cidr: String,
    /// The cluster's domain.
    pub domain: String,
}

/// Why a network cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// It does not parse, or is too small.
    #[error("{cidr:?} is no range of IPv4 addresses that has room for this: write it as 127.96.0.0/16")]
    Range {
        /// What was given.
        cidr: String,
    },
    /// The server had another before.
    #[error(
        "this cluster has another network, and its Services and nodes keep their addresses: start the server with {}; to \
         change it all the same, remove {} on every server",
        before.flags(),
        path.display()
    )]
    Changed {
        /// The one it had.
        before: Network,
        /// Where that is noted.
        path: PathBuf,
    },
}

impl Network {
    /// Notes the network in `folder` at the first start, and refuses another at a later one: an option that was forgotten on one
    /// server would move the name server of all nodes whenever that server leads.
    ///
    /// A note that cannot be read or written keeps no server from starting: it may be a full disk, which it has to run on.
    pub(crate) fn hold(&self, folder: &Path) -> Result<(), NetworkError> {
        let path = folder.join(FILE);
        match self.noted(&path) {
            Ok(before) if before != *self => return Err(NetworkError::Changed { before, path }),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, path = %path.display(), "a change of the network would go unnoticed"),
        }
        Ok(())
    }

    /// The network noted at `path`; where none is, this one from now on.
    fn noted(&self, path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            files::write_private(path, &serde_json::to_vec_pretty(self)?)?;
        }
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    }

    /// The options that give a server this network.
    pub(crate) fn flags(&self) -> String {
        let Self { cluster_cidr, service_cidr, domain, .. } = self;
        format!("--cluster-cidr {cluster_cidr} --service-cidr {service_cidr} --cluster-domain {domain}")
    }

    /// The range of Services as the API server takes it.
    pub(crate) fn service_range(&self) -> Result<apiserver::ServiceRange, NetworkError> {
        let failed = || NetworkError::Range { cidr: self.service_cidr.clone() };
        apiserver::ServiceRange::parse(&self.service_cidr).ok_or_else(failed)
    }

    /// The range of pods of node number `index`.
    pub(crate) fn node_range(&self, index: u32) -> Result<String, NetworkError> {
        let failed = || NetworkError::Range { cidr: self.cluster_cidr.clone() };
        let (first, bits) = parse(&self.cluster_cidr).ok_or_else(failed)?;
        let nodes = self.node_mask.checked_sub(bits).filter(|_| self.node_mask <= 30).ok_or_else(failed)?;
        if u64::from(index) >= 1_u64 << nodes {
            return Err(failed());
        }
        let offset = index << (32 - u32::from(self.node_mask));
        Ok(format!("{}/{}", Ipv4Addr::from(first | offset), self.node_mask))
    }
}

/// The `n`th address of a range.
///
/// # Errors
/// When the range is none or too small.
pub fn nth_address(cidr: &str, n: u32) -> Result<IpAddr, NetworkError> {
    let failed = || NetworkError::Range { cidr: cidr.to_owned() };
    let (first, bits) = parse(cidr).ok_or_else(failed)?;
    let room = 1_u64 << (32 - u32::from(bits));
    if u64::from(n) >= room { Err(failed()) } else { Ok(Ipv4Addr::from(first | n).into()) }
}

/// The first address and the length of the prefix.
fn parse(cidr: &str) -> Option<(u32, u8)> {
    let net = apimachinery::cidr::parse_v4(cidr).filter(|net| net.prefix_len() <= 30)?;
    Some((net.network().into(), net.prefix_len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(domain: &str) -> Network {
        Network {
            cluster_cidr: "127.64.0.0/12".into(),
            node_mask: 18,
            service_cidr: "127.96.0.0/16".into(),
            domain: domain.into(),
        }
    }

    #[test]
    fn a_network_is_changed_only_on_purpose() {
        let folder = tempfile::tempdir().unwrap();
        let holds = |domain| network(domain).hold(folder.path()).is_ok();
        assert_eq!(["old", "new", "old"].map(holds), [true, false, true]);
        fs::remove_file(folder.path().join(FILE)).unwrap();
        assert_eq!(["new", "old"].map(holds), [true, false]);
    }

    #[test]
    fn a_note_that_cannot_be_read_or_written_stops_no_server() {
        let folder = tempfile::tempdir().unwrap();
        network("any").hold(&folder.path().join("missing")).unwrap();
        fs::write(folder.path().join(FILE), "{").unwrap();
        network("any").hold(folder.path()).unwrap();
    }

    #[test]
    fn ranges_have_addresses_and_nodes() {
        assert_eq!(nth_address("127.96.0.0/16", 10).expect("a range").to_string(), "127.96.0.10");
        let network = network("cluster.local");
        assert_eq!(network.node_range(1).expect("room"), "127.64.64.0/18");
        assert!(network.node_range(64).is_err());
    }

    #[test]
    fn what_is_no_range_is_named() {
        for cidr in ["", "127.0.0.1", "x/8", "1.2.3.4/40", "1.2.3.4/31"] {
            assert!(nth_address(cidr, 1).expect_err("refused").to_string().contains(cidr), "{cidr}");
        }
    }
}
