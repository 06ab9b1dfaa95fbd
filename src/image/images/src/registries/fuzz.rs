//! The fuzz target for `registries.yaml`.

use std::path::Path;

use fuzzer::Fuzzer;

use super::{file::RegistriesFile, file_tests::MERGES};

#[test]
fn registries_file() {
    Fuzzer::new("registries_file", vec![MERGES.as_bytes().to_vec()]).run(|input| {
        let file = RegistriesFile::parse(&String::from_utf8_lossy(input), Path::new("/"));
        file.map(drop).map_err(|error| error.to_string())
    });
}
