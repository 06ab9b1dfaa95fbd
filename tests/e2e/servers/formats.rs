//! Compatibility with older store formats. Each sample in `formats/` was written by the version that used that format,
//! with `scripts/sample-store.sh`, and must never be regenerated.

use std::{
    fs::{self, File},
    path::Path,
};

use ::auth::keyring::Keyring;
use component_base::SystemClock;
use flate2::read::GzDecoder;
use storage::DataDir;

use super::Servers;
use crate::cluster::root;

/// Returns a cluster without running servers, whose first data directory holds the sample `name`.
pub(super) fn unpack(name: &str) -> Servers {
    let servers = Servers::form(0);
    let sample = File::open(root().join(format!("tests/e2e/servers/formats/{name}.tar.gz")));
    let sample = sample.expect("each format has a sample: scripts/sample-store.sh writes it");
    tar::Archive::new(GzDecoder::new(sample)).unpack(servers.data(0)).expect("unpack sample");
    replace_cas(&servers.data(0));
    servers
}

/// Gives a stopped server new CAs. Those of a sample would expire.
pub fn replace_cas(data: &Path) {
    let pki = data.join("server/pki");
    if pki.exists() {
        fs::remove_dir_all(&pki).expect("remove directory");
    }
    Keyring::open_or_create(&pki, &SystemClock).expect("create keys");
}

#[test]
fn every_store_format_opens_and_replicates_to_new_servers() {
    for format in 1..=DataDir::GUEST_FORMAT {
        let mut servers = unpack(&format.to_string());
        servers.grow_to(3);
        servers.create(2, &["-n", "sample", "configmap", "new", "--from-literal", "life=third"]);
        let template = "jsonpath={range .items[?(.data.life)]}{.metadata.name}={.data.life} {end}";
        for server in servers.running() {
            let listed = servers.retry_kubectl(server, &["-n", "sample", "get", "configmaps", "-o", template]);
            assert_eq!(listed, "changed=second kept=first new=third ", "format {format}, server {server}");
        }

        // The earlier samples have no Secrets.
        if format >= 3 {
            servers.assert_sample_secrets();
        }
        if format >= 4 {
            servers.assert_guest_data("second");
        }
    }
}
