//! Tests of the code cache, split components and the compile service, with the real compiler.

mod integrity;
mod service;
mod sharing;

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt, path::Path, sync::Arc};

use component_base::SystemClock;
use oci::Digest;
use tempfile::TempDir;
use wasmtime::{
    Engine, Module,
    component::{Component, Linker},
};

use super::*;
use crate::{Config, Entry, Program, ResolvedImage, Store, testing::COMPILER};

/// Returns a function with enough code for its module to be shared.
pub(super) fn padding() -> String {
    format!("(func {})", "(drop (v128.const i64x2 0 0))".repeat(7000))
}

/// Returns the items of a module whose `run` returns 1000 times `code`, plus `data`, which it reads from a snapshot in a memory of as
/// many pages.
pub(super) fn engine_module(code: u32, data: u8) -> String {
    let segments = String::from_iter((0..20).map(|offset| format!(r#"(data (i32.const {offset}) "\{data:02x}")"#)));
    format!(
        r#"(import "host" "zero" (func $zero (result i32))) (memory {data}) {segments}
           (func (export "run") (result i32)
             (if (i32.ne (memory.size) (i32.load8_u (i32.const 19))) (then unreachable))
             (i32.add (i32.add (call $zero) (i32.load8_u (i32.const 0))) (i32.const {code}000)))"#
    )
}

/// Returns a component that instantiates `module` and exports its `run`. `rest` follows the instance `$main`.
pub(super) fn component(module: &str, rest: &str) -> Vec<u8> {
    let text = format!(
        r#"(component
             (core module $host (func (export "zero") (result i32) (i32.const 0)))
             (core instance $host (instantiate $host))
             (core module $main {module})
             (core instance $main (instantiate $main (with "host" (instance $host))))
             {rest}
             (func (export "run") (result u32) (canon lift (core func $main "run"))))"#
    );
    wat::parse_str(text).expect("valid component")
}

/// Returns a component that is compiled whole.
fn small_binary(code: u32, data: u8) -> Vec<u8> {
    component(&engine_module(code, data), "")
}

/// Returns a component that is split, and large enough for a server to compile it.
fn large_binary(code: u32, data: u8) -> Vec<u8> {
    let mut binary = component(&(engine_module(code, data) + &padding()), "");
    // A custom section of 1 MiB: its ID, its size in LEB128, and an empty name.
    binary.extend([0, 0x80, 0x80, 0x40]);
    binary.resize(binary.len() + (1 << 20), 0);
    binary
}

/// A node's image store.
struct Node {
    store: Store,
    dir: TempDir,
}

impl Node {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(configure: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut config = Config::new(dir.path().join("images"), COMPILER, Arc::new(SystemClock));
        configure(&mut config);
        Self { store: Store::open(config).expect("a store"), dir }
    }

    /// Imports a binary and returns the path of its code.
    async fn import(&self, name: &str, binary: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, binary).expect("write succeeds");
        self.store.import(&path, name).await.expect("import succeeds");
        self.code(name).await
    }

    async fn code(&self, name: &str) -> PathBuf {
        match self.store.resolve(name).await.expect("resolution succeeds") {
            ResolvedImage::Wasm(crate::WasmImage { entry: Entry::Program(Program::Component(path)), .. }) => path,
            other => panic!("{other:?}"),
        }
    }

    /// Loads an image's code as the runtime does, and returns the result of `run`.
    async fn run(&self, name: &str) -> u32 {
        let engine =
            Engine::new(&wasm_compiler::engine_config(self.store.config.memory_reservation)).expect("an engine");
        let path = self.code(name).await;
        let mut linker = Linker::new(&engine);
        for (name, module) in Split::read(&path).expect("a trailer").iter().flat_map(|split| split.modules(&path)) {
            // SAFETY: the store has verified the file.
            let module = unsafe { Module::deserialize_file(&engine, module) }.expect("loadable code");
            linker.root().module(&name, &module).expect("a new name");
        }
        // SAFETY: as above.
        let component = unsafe { Component::deserialize_file(&engine, &path) }.expect("loadable code");

        let mut store = wasmtime::Store::new(&engine, ());
        store.set_epoch_deadline(1);
        let instance = linker.instantiate(&mut store, &component).expect("an instance");
        let run = instance.get_typed_func::<(), (u32,)>(&mut store, "run").expect("an export");
        run.call(&mut store, ()).expect("no trap").0
    }

    fn files(&self) -> Vec<PathBuf> {
        files_below(&crate::store::code_dir(self.store.root()))
    }

    /// Returns the files of shared modules.
    fn modules(&self) -> Vec<PathBuf> {
        self.files().into_iter().filter(|path| path.parent().and_then(Path::extension).is_some()).collect()
    }

    /// Returns the distinct files among [`Self::modules`].
    fn module_inodes(&self) -> BTreeSet<u64> {
        self.modules().iter().map(|path| fs::metadata(path).expect("a file").ino()).collect()
    }
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("an entry").path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn flip_byte(path: &Path, offset: usize) {
    let mut content = fs::read(path).expect("read succeeds");
    content[offset] ^= 0x10;
    fs::write(path, content).expect("write succeeds");
}
