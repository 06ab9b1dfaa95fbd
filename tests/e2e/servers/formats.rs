//! What earlier versions left on a disk is opened by this one. The samples in `formats/` were written by the programs of their
//! time, through `scripts/sample-store.sh`, and are never written anew.

use std::fs::{self, File};

use flate2::read::GzDecoder;

use super::Servers;
use crate::cluster::root;

/// The format that this version writes.
fn present_format() -> u32 {
    let servers = Servers::form(1);
    let line = fs::read_to_string(servers.data(0).join("server/store/FORMAT")).expect("every store has one");
    line.split_whitespace().last().and_then(|number| number.parse().ok()).expect("it ends in a number")
}

#[test]
fn a_store_of_every_format_is_opened_and_handed_to_servers_that_join() {
    for format in 1..=present_format() {
        let mut servers = Servers::form(0);
        let sample = File::open(root().join(format!("tests/e2e/servers/formats/{format}.tar.gz")));
        let sample = sample.expect("each format has a sample: scripts/sample-store.sh writes it");
        tar::Archive::new(GzDecoder::new(sample)).unpack(servers.data(0)).expect("unpacked");
        servers.grow_to(3);
        servers.create(2, &["-n", "sample", "configmap", "new", "--from-literal", "life=third"]);
        let lives = "jsonpath={range .items[?(.data.life)]}{.metadata.name}={.data.life} {end}";
        for server in servers.running() {
            let there = servers.eventually(server, &["-n", "sample", "get", "configmaps", "-o", lives]);
            assert_eq!(there, "changed=second kept=first new=third ", "format {format}, server {server}");
        }
    }
}
