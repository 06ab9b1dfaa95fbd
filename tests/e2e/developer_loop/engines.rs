//! Test fixture: builds and compiles each language's engine once for all tests. Either step takes longer than the rest of a test.

use std::{
    fs,
    path::{Path, PathBuf},
};

use test_support::SharedCode;

use super::{cache_dir, persistent_dir};

/// A file that identifies a project's language, with that language's directory in the client's cache.
const LANGUAGES: [(&str, &str); 5] = [
    ("go.mod", "go"),
    ("requirements.txt", "python"),
    ("pyproject.toml", "python"),
    ("package.json", "javascript"),
    ("wrangler.jsonc", "javascript"),
];

/// Runs the first `build` of a project while no other test builds one in its language. Concurrent builds would each miss the caches
/// of the toolchain and the engine.
pub fn first_build<T>(project: &Path, build: impl FnOnce() -> T) -> T {
    let _lock = language(project).map(cache_dir);
    build()
}

/// Like [`first_build`], and shares the engine's machine code with the running node in the data directory `data`.
pub fn first_deployment<T>(project: &Path, data: &Path, deploy: impl FnOnce() -> T) -> T {
    let store = data.join("agent/runtime/images");
    let restore = |engine: PathBuf| SharedCode::restore(env!("CARGO_BIN_EXE_coracle").as_ref(), &engine, &store);

    first_build(project, || {
        for engine in cached_engines(project) {
            restore(engine);
        }
        let result = deploy();

        // The deployment may have built another one.
        for engine in cached_engines(project) {
            restore(engine).save();
        }
        result
    })
}

fn language(project: &Path) -> Option<&'static str> {
    LANGUAGES.iter().find(|(file, _)| project.join(file).exists()).map(|(_, language)| *language)
}

/// Returns each `KIND/KEY/engine.wasm` of the project's language.
fn cached_engines(project: &Path) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let cache = language(project).map(|language| persistent_dir("client").join("builds").join(language));
    let engines = cache.into_iter().flat_map(entries).flat_map(entries).map(|entry| entry.join("engine.wasm"));
    engines.filter(|engine| engine.exists()).collect()
}
