//! A project that needs what WASI lacks fails at build time, with the cause and the alternative.

use super::{
    expect_exit,
    projects::{dry_run, with_files},
};

const PACKAGE_JSON: (&str, &str) = ("package.json", r#"{"type": "module", "main": "src/index.js"}"#);

#[track_caller]
fn assert_unsupported(files: &[(&str, &str)], causes: &[&str]) {
    let project = with_files(files);
    let (manifests, stderr) = expect_exit(1, &mut dry_run(project.path()));
    assert_eq!(manifests, "");

    let (_, error) = stderr.split_once("failed to build: ").unwrap_or_else(|| panic!("unexpected error: {stderr}"));
    for part in causes.iter().chain(&["Linux container"]) {
        assert!(error.contains(part), "{part:?} is missing from: {error}");
    }
}

#[test]
fn node_builtin_is_reported_with_its_importer() {
    let source = r#"import { execSync } from "node:child_process";
        export default { fetch: () => new Response(execSync("date")) };"#;
    assert_unsupported(&[PACKAGE_JSON, ("src/index.js", source)], &["child_process", "src/index.js:1"]);
}

#[test]
fn websocket_upgrade_is_reported_with_its_line() {
    let source = "export default {
        fetch: () => new Response(null, { status: 101, webSocket: new WebSocketPair()[0] }),
    };";
    assert_unsupported(&[PACKAGE_JSON, ("src/index.js", source)], &["WebSocket", "src/index.js:2"]);
}

#[test]
fn native_python_extension_is_reported_with_its_package() {
    let source = "import orjson

def app(environ, start_response):
    start_response('200 OK', [])
    return [orjson.dumps(1)]
";
    assert_unsupported(&[("requirements.txt", "orjson\n"), ("app.py", source)], &["orjson", "native"]);
}

#[test]
fn state_in_a_global_is_rejected_unless_it_is_a_cache() {
    let source = r#"package main

import "net/http"

var pages = map[string]bool{}

func main() {
	http.HandleFunc("/", func(_ http.ResponseWriter, r *http.Request) { pages[r.URL.Path] = true })
	http.ListenAndServe(":8080", nil)
}
"#;
    let go = [("go.mod", "module app\n\ngo 1.22\n"), ("main.go", source)];
    assert_unsupported(&go, &["main.go:8", "pages", "build.cache_only"]);
    let project = with_files(&[go[0], go[1], ("coracle.toml", "name = 'app'\nbuild.cache_only = ['pages']")]);
    expect_exit(0, &mut dry_run(project.path()));

    let source = "notes = []\n\ndef app(environ, start_response):\n    notes.append(1)\n";
    assert_unsupported(&[("requirements.txt", ""), ("app.py", source)], &["app.py:4", "notes", "build.cache_only"]);
}

#[test]
fn cgo_is_reported_with_its_file() {
    let source = r#"package main

// #include <stdlib.h>
import "C"
import "net/http"

func main() {
	C.srand(1)
	http.ListenAndServe(":8080", nil)
}
"#;
    assert_unsupported(&[("go.mod", "module app\n\ngo 1.22\n"), ("main.go", source)], &["cgo", "main.go"]);
}
