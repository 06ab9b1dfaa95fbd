//! The files of `adapters`, apart from tests.

macro_rules! files {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_bytes!(concat!("../../../../../../../adapters/", $path)))),*]
    };
}

/// Relative paths and contents.
pub const FILES: &[(&str, &[u8])] = files![
    "javascript/biome.json",
    "javascript/builder/engine.js",
    "javascript/guest/wit/deps/filesystem.wit",
    "javascript/guest/wit/world.wit",
    "javascript/package-lock.json",
    "javascript/package.json",
    "javascript/tsconfig.json",
    "python/guest/coracle_adapter/__init__.py",
    "python/guest/coracle_adapter/asgi.py",
    "python/guest/coracle_adapter/compat.py",
    "python/guest/coracle_adapter/exchange.py",
    "python/guest/coracle_adapter/exports.py",
    "python/guest/coracle_adapter/loader.py",
    "python/guest/coracle_adapter/loop.py",
    "python/guest/coracle_adapter/overlay.py",
    "python/guest/coracle_adapter/preload.py",
    "python/guest/coracle_adapter/snapshot.py",
    "python/guest/coracle_adapter/stdlib/hashes.py",
    "python/guest/coracle_adapter/stdlib/romix.wat",
    "python/guest/coracle_adapter/streams.py",
    "python/guest/coracle_adapter/tasks.py",
    "python/guest/coracle_adapter/wsgi.py",
    "python/guest/coracle_engine.py",
    "wit/deps/cli.wit",
    "wit/deps/clocks.wit",
    "wit/deps/http.wit",
    "wit/deps/io.wit",
    "wit/deps/keyvalue.wit",
    "wit/deps/messaging.wit",
    "wit/deps/sqlite.wit",
    "wit/world.wit",
];

#[cfg(test)]
mod tests {
    use std::path::Path;

    use regex::Regex;

    use super::*;

    #[test]
    fn every_file_but_tests_is_embedded() {
        let root = Path::new("../../../adapters");
        let skipped = r"\.test\.|_test\.go$|\.md$|(^|/)(\.|test_|(tests|testdata|node_modules|__pycache__)/)";
        let skipped = Regex::new(skipped).unwrap();

        let paths = glob::glob(&format!("{}/**/*", root.display())).unwrap().flatten().filter(|path| path.is_file());
        let paths = paths.map(|path| path.strip_prefix(root).unwrap().to_string_lossy().replace('\\', "/"));
        let mut paths = Vec::from_iter(paths.filter(|path| !skipped.is_match(path)));
        paths.sort();
        assert_eq!(paths, Vec::from_iter(FILES.iter().map(|(path, _)| *path)));
    }
}
