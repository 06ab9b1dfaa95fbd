//! The fuzz targets for packages and for the rollout's ConfigMap.

use std::{collections::BTreeSet, io};

use fuzzer::Fuzzer;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;

use crate::{
    Rollout,
    archive::{extract_binary, tests::tarball},
    plan::plan,
    rollout::tests::SAMPLE,
};

#[test]
fn release_tarball() {
    Fuzzer::new("release_tarball", [tarball("coracle/bin/coracle", b"binary")])
        .run(|bytes| extract_binary(bytes, &mut io::sink()).map_err(|error| error.to_string()));
}

#[test]
fn rollout_config_map() {
    Fuzzer::new("rollout_config_map", [SAMPLE]).run_text(|text| {
        let map: ConfigMap = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let spec = Rollout::from(&map).spec.ok_or("no spec")?;
        plan(&spec, &[], &BTreeSet::new(), Timestamp::UNIX_EPOCH);
        spec.release.package_for("arm64").map(drop).ok_or_else(|| "no package".to_owned())
    });
}
