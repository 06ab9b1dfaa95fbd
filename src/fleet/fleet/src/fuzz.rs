//! The fuzz target for the tarballs of artifacts.

use fuzzer::Fuzzer;

use crate::artifact::{
    self,
    tests::{gzip, tarball},
};

#[test]
fn channel_tarball() {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{image: 'a:b'}]}}";
    let seeds = [tarball(&[("a.yaml", pod), (".b/c.json", "{}")])];
    Fuzzer::new("channel_tarball", seeds).run(|bytes| {
        let images = artifact::unpack(&gzip(bytes)).and_then(|objects| artifact::images_of(&objects));
        images.map(drop).map_err(|error| error.to_string())
    });
}
