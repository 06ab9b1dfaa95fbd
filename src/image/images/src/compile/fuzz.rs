//! The fuzz targets for splitting components, for code files and for the paths of the compile service.

use std::fs;

use fuzzer::Fuzzer;
use oci::Digest;

use super::{
    code_file::{self, Metadata},
    remote::CodeId,
    split::split,
    tests::{component, engine_module, padding},
};
use crate::testing::COMPILER;

#[test]
fn split_component() {
    // Mutations would be lost in the padding, so it is a module of its own that follows the input.
    let library = wat::parse_str(format!("(component (core module {}))", padding())).expect("valid component");
    let library = &library[8..];
    let seeds = [component(&engine_module(1, 7), ""), component(&(engine_module(1, 7) + &padding()), "")];

    Fuzzer::new("split_component", seeds)
        .iterations(500)
        .run(|input| split(&[input, library].concat()).map(drop).ok_or_else(|| "not split".to_owned()));
}

#[test]
fn code_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("code");
    let metadata = Metadata { engine_key: "key".to_owned(), binary: Digest::of(b""), split: None };
    let file = code_file::create_private(&path).expect("a file");
    code_file::write(file, b"code", &metadata).expect("write succeeds");
    let seed = fs::read(&path).expect("read succeeds");

    Fuzzer::new("code_file", [&seed]).run(|input| {
        fs::write(&path, input).expect("write succeeds");
        code_file::open_verified(&path, "key", &metadata.binary).ok_or("rejected")?;
        assert_eq!(input, seed);
        Ok(())
    });
}

#[test]
fn code_path() {
    let target = COMPILER.backend.host_target(crate::MEMORY_RESERVATION_MAX).expect("a supported host");
    let engine_key = COMPILER.backend.engine_key(&target, crate::compile::CACHE_FORMAT).expect("a key");
    let seed = CodeId { engine_key, binary: Digest::of(b""), module: Some(Digest::of(b"")), target }.path();

    Fuzzer::new("code_path", [seed]).run_text(|path| {
        let id = CodeId::parse(path).ok_or("invalid path")?;
        COMPILER
            .backend
            .engine_key(&id.target, crate::compile::CACHE_FORMAT)
            .map(drop)
            .map_err(|error| error.to_string())
    });
}
