//! The fuzz targets for ignore files and for the content of files.

use std::fs;

use fuzzer::Fuzzer;

use super::{Error, Filter, Symlinks};

#[test]
fn ignore_file() {
    let project = tempfile::tempdir().unwrap();
    fs::create_dir_all(project.path().join("a/b.sql")).unwrap();

    Fuzzer::new("ignore_file", ["*.sql\n!a/**\n/[a-c]/{d}\n**.log\\#"]).iterations(100).memory_limit_mib(256).run_text(
        |rules| {
            for path in [".gitignore", ".dockerignore"].map(|name| project.path().join(name)) {
                fs::write(&path, rules).unwrap();
                let listing = Filter::default().walk(project.path(), Symlinks::Follow, |_| Ok::<_, Error>(true));
                fs::remove_file(path).unwrap();
                listing.map_err(|error| error.to_string())?;
            }
            Ok(())
        },
    );
}

#[test]
fn credential_scan() {
    let token = format!("eyJhbGci.eyJzdWIiOiJhIn0.{}", "A".repeat(43));
    Fuzzer::new("credential_scan", ["-----BEGIN CERTIFICATE-----\nAAAA", &token])
        .iterations(200)
        .run(|content| Filter::default().check("file", content).map_err(|error| error.to_string()));
}
