//! Identifies a host across restarts, by properties that a copy of its data directory or disk does not share.
//!
//! The hostname and `/etc/machine-id` are part of a disk image, and the boot ID and IPs change on the same host.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Serial numbers of the board, relative to `/sys`.
const SERIAL_FILES: [&str; 2] = ["class/dmi/id/product_uuid", "firmware/devicetree/base/serial-number"];
/// The `addr_assign_type` of a MAC address that is neither random nor set by software.
const PERMANENT_ADDRESS: &str = "0";
const HASH_DIGITS: usize = 16;

/// Hashes of a host's properties.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostId {
    /// Covers the board's serial numbers, and the inode and creation time of the data directory.
    pub(super) machine: String,
    /// The permanent MAC addresses.
    #[serde(default)]
    pub(super) nics: BTreeSet<String>,
}

impl HostId {
    /// Reads the properties of this host. Those that it lacks are left out.
    pub fn read(data_dir: &Path) -> Self {
        Self::read_from(Path::new("/sys"), data_dir)
    }

    fn read_from(sys: &Path, data_dir: &Path) -> Self {
        let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let mut machine = SERIAL_FILES.map(|file| read(sys.join(file))).join(" ");
        if let Ok(dir) = fs::metadata(data_dir) {
            let created = dir.created().ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
            machine += &format!(" {} {}", dir.ino(), created.unwrap_or_default().as_nanos());
        }

        let links = fs::read_dir(sys.join("class/net")).into_iter().flatten().flatten().map(|link| link.path());
        let is_permanent =
            |link: &PathBuf| link.join("device").exists() && read(link.join("addr_assign_type")) == PERMANENT_ADDRESS;
        let addresses = links.filter(is_permanent).map(|link| read(link.join("address")));
        let nics = addresses.filter(|address| !address.is_empty()).map(|address| hash(&address)).collect();
        Self { machine: hash(&machine), nics }
    }

    /// Returns a string that differs between a host and its clone. Unlike [`Self::is_same_host`], it also changes with any NIC.
    pub fn fingerprint(&self) -> String {
        hash(&format!("{} {:?}", self.machine, self.nics))
    }

    /// One common NIC is enough, because others may be unplugged or have no driver yet.
    pub fn is_same_host(&self, other: &Self) -> bool {
        let has_other_nics = !self.nics.is_empty() && !other.nics.is_empty() && self.nics.is_disjoint(&other.nics);
        self.machine == other.machine && !has_other_nics
    }
}

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))[..HASH_DIGITS].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a host whose NICs have the given MAC addresses and `addr_assign_type`.
    fn host(data_dir: &Path, nics: &[(&str, u8)]) -> HostId {
        let sys = tempfile::tempdir().expect("create directory");
        for (address, assign_type) in nics {
            let link = sys.path().join("class/net").join(address);
            fs::create_dir_all(link.join("device")).expect("create directory");
            fs::write(link.join("address"), address).expect("write file");
            fs::write(link.join("addr_assign_type"), format!("{assign_type}\n")).expect("write file");
        }
        HostId::read_from(sys.path(), data_dir)
    }

    #[test]
    fn host_is_recognized_by_its_data_directory_and_any_permanent_mac_address() {
        let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().expect("create directory"));
        let original = host(dir.path(), &[("a", 0), ("random", 1)]);

        assert!(original.is_same_host(&host(dir.path(), &[("a", 0), ("modem", 0)])));
        assert!(original.is_same_host(&host(dir.path(), &[("other-random", 1)])));
        assert!(!original.is_same_host(&host(dir.path(), &[("b", 0), ("random", 1)])), "a clone of the disk");
        assert!(!original.is_same_host(&host(copy.path(), &[("a", 0)])), "a copy of the directory");
    }
}
