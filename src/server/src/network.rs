//! The cluster's CIDRs and DNS domain.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use fs_utils::files;
use serde::{Deserialize, Serialize};

/// The file, next to the identity, that records the network configuration of the first start.
const FILE: &str = "network.json";

/// The network configuration, which must be identical on all servers of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Network {
    /// The CIDR for Pod IPs.
    pub cluster_cidr: String,
    /// The prefix length of each node's Pod CIDR.
    pub node_mask: u8,
    /// The CIDR for Service cluster IPs.
    pub service_cidr: String,
    /// The cluster's DNS domain.
    pub domain: String,
}

/// The reason a network configuration is unusable.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A CIDR is malformed or too small.
    #[error("{cidr:?} is not a valid IPv4 CIDR or is too small; expected a value like 127.96.0.0/16")]
    InvalidCidr {
        /// The rejected value.
        cidr: String,
    },
    /// The configuration differs from the one that the server first started with.
    #[error(
        "the cluster was created with a different network configuration, and existing Services and nodes keep their \
        IPs; start the server with {}, or remove {} on every server to force the change",
        recorded.flags(),
        path.display()
    )]
    Changed {
        /// The recorded configuration.
        recorded: Network,
        /// The file that records it.
        path: PathBuf,
    },
}

impl Network {
    /// Records the configuration in `dir` on the first start, and rejects a different one later. Otherwise a flag
    /// omitted on one server would change the DNS IP of every node whenever that server is the leader.
    ///
    /// An unreadable or unwritable record only logs a warning, because the server must be able to start on a full disk.
    pub(crate) fn check_unchanged(&self, dir: &Path) -> Result<(), NetworkError> {
        let path = dir.join(FILE);
        match self.load_or_record(&path) {
            Ok(recorded) if recorded != *self => return Err(NetworkError::Changed { recorded, path }),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to read or record the network configuration; changes will not be detected")
            }
        }
        Ok(())
    }

    /// Returns the configuration recorded at `path`, after recording this one if there is none.
    fn load_or_record(&self, path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            files::write_private(path, &serde_json::to_vec_pretty(self)?)?;
        }
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    }

    /// The command-line flags that select this configuration.
    pub(crate) fn flags(&self) -> String {
        let Self { cluster_cidr, service_cidr, domain, .. } = self;
        format!("--cluster-cidr {cluster_cidr} --service-cidr {service_cidr} --cluster-domain {domain}")
    }

    /// Parses the Service CIDR for the API server.
    pub(crate) fn service_range(&self) -> Result<apiserver::ServiceRange, NetworkError> {
        let failed = || NetworkError::InvalidCidr { cidr: self.service_cidr.clone() };
        apiserver::ServiceRange::parse(&self.service_cidr).ok_or_else(failed)
    }

    /// Returns the `index`th per-node Pod CIDR.
    pub(crate) fn node_range(&self, index: u32) -> Result<String, NetworkError> {
        let failed = || NetworkError::InvalidCidr { cidr: self.cluster_cidr.clone() };
        let (first, prefix_len) = parse(&self.cluster_cidr).ok_or_else(failed)?;
        let nodes = self.node_mask.checked_sub(prefix_len).filter(|_| self.node_mask <= 30).ok_or_else(failed)?;
        if u64::from(index) >= 1_u64 << nodes {
            return Err(failed());
        }
        let offset = index << (32 - u32::from(self.node_mask));
        Ok(format!("{}/{}", Ipv4Addr::from(first | offset), self.node_mask))
    }
}

/// Returns the IP at offset `n` in an IPv4 CIDR.
///
/// # Errors
/// Fails if the CIDR is malformed or too small.
pub fn nth_address(cidr: &str, n: u32) -> Result<IpAddr, NetworkError> {
    let failed = || NetworkError::InvalidCidr { cidr: cidr.to_owned() };
    let (first, prefix_len) = parse(cidr).ok_or_else(failed)?;
    let size = 1_u64 << (32 - u32::from(prefix_len));
    if u64::from(n) >= size { Err(failed()) } else { Ok(Ipv4Addr::from(first | n).into()) }
}

/// Parses a CIDR with a prefix of at most 30 bits into its network address and prefix length.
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
    fn changed_network_is_rejected_until_record_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let accepts = |domain| network(domain).check_unchanged(dir.path()).is_ok();
        assert_eq!(["old", "new", "old"].map(accepts), [true, false, true]);
        fs::remove_file(dir.path().join(FILE)).unwrap();
        assert_eq!(["new", "old"].map(accepts), [true, false]);
    }

    #[test]
    fn unreadable_or_unwritable_record_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        network("any").check_unchanged(&dir.path().join("missing")).unwrap();
        fs::write(dir.path().join(FILE), "{").unwrap();
        network("any").check_unchanged(dir.path()).unwrap();
    }

    #[test]
    fn ips_and_node_cidrs_are_derived_from_cidr() {
        assert_eq!(nth_address("127.96.0.0/16", 10).expect("valid CIDR").to_string(), "127.96.0.10");
        let network = network("cluster.local");
        assert_eq!(network.node_range(1).expect("index is in range"), "127.64.64.0/18");
        assert!(network.node_range(64).is_err());
    }

    #[test]
    fn invalid_cidr_appears_in_error() {
        for cidr in ["", "127.0.0.1", "x/8", "1.2.3.4/40", "1.2.3.4/31"] {
            assert!(nth_address(cidr, 1).expect_err("invalid CIDR").to_string().contains(cidr), "{cidr}");
        }
    }
}
