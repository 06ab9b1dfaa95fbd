//! Tests the selection and packaging of static files.

use std::fs;

use tempfile::TempDir;

use super::*;

/// Creates files whose content is their name.
fn site(names: &[&str]) -> TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in names {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, name).expect("a file");
    }
    dir
}

fn assets(dir: &TempDir, fallback: Option<&str>) -> Assets {
    Assets { directory: dir.path().to_owned(), fallback: fallback.map(str::to_owned), ..Assets::default() }
}

fn index(assets: &Assets) -> Result<Index, AssetsError> {
    let layer = pack(assets, false, &[])?.layer;
    Ok(Index::read(layer.as_slice(), layer.len() as u64)?.0)
}

fn published(dir: &TempDir) -> Vec<String> {
    index(&assets(dir, None)).expect("a valid site").files.into_keys().collect()
}

#[test]
fn artifact_depends_only_on_names_and_content() {
    let package = |names: &[&str]| Artifact::from_assets(&assets(&site(names), None)).expect("a valid site");
    assert_eq!(package(&["a", "b/c", "d"]), package(&["d", "b/c", "a", ".git/HEAD"]));
    assert_ne!(package(&["a"]).manifest, package(&["b"]).manifest);
}

#[test]
fn placeholder_is_the_documented_component() {
    let text = r#"(component (instance) (export "fermyon:spin/inbound-http" (instance 0)))"#;
    assert_eq!(wat::parse_str(text).expect("a component"), PLACEHOLDER);
}

#[test]
fn dotfiles_other_than_well_known_are_skipped() {
    let dir = site(&["a", ".env", ".git/config", "b/.htpasswd", ".well-known/security.txt", ".well-known/.x"]);
    assert_eq!(published(&dir), ["/.well-known/security.txt", "/a"]);
}

#[test]
fn project_files_are_skipped_only_in_a_project() {
    let root = site(&["index.html", "coracle.toml", "prod.env", "migrations/1.sql", "node_modules/a/b.js"]);
    assert_eq!(published(&root), ["/index.html"]);

    let output = site(&["assets/node_modules/a.ttf", "migrations/index.html"]);
    assert_eq!(published(&output), ["/assets/node_modules/a.ttf", "/migrations/index.html"]);
}

#[test]
fn ignore_file_has_the_syntax_of_git_in_any_encoding() {
    let dir = site(&["a.txt", "KEEP.txt", "B.TXT", "drafts/a", "docs/drafts", "docs/top", "top", "x/y/z.map"]);
    let rules = "\u{feff}# A comment\r\n*.txt\r\n!keep.txt\r\ndrafts/ \r\n/top\r\nx/**/*.map";
    for bytes in [rules.into(), Vec::from_iter(rules.encode_utf16().flat_map(u16::to_le_bytes))] {
        fs::write(dir.path().join(IGNORE_FILE), bytes).expect("a file");
        assert_eq!(published(&dir), ["/KEEP.txt", "/docs/drafts", "/docs/top"]);
    }

    fs::write(dir.path().join(IGNORE_FILE), "[a-").expect("a file");
    assert!(matches!(index(&assets(&dir, None)), Err(AssetsError::IgnoreFile(_))));
}

#[test]
fn server_code_and_hosting_configuration_are_reported_whatever_the_ignore_file_says() {
    let dir =
        site(&["a", "_routes.json", "docs/_headers", "_worker.js/index.js", "old/_worker.js.map", "notes", ".env"]);
    fs::write(dir.path().join(IGNORE_FILE), "!_worker.js\n_routes.json\n_headers\n!docs/_headers\nnotes")
        .expect("a file");

    let expected = [
        ("/_routes.json", Omission::Configuration),
        ("/_worker.js", Omission::Worker),
        ("/notes", Omission::Ignored),
        ("/old/_worker.js.map", Omission::Worker),
    ];
    let artifact = Artifact::from_assets(&assets(&dir, None)).expect("a valid site");
    assert_eq!(artifact.omitted, expected.map(|(path, omission)| (path.to_owned(), omission)).into());
    assert_eq!(published(&dir), ["/a", "/docs/_headers"]);
}

#[test]
fn rule_files_enter_the_index_and_are_not_published() {
    let dir = site(&["a"]);
    let redirects = "/old /a\n/missing /a 404";
    for (name, text) in [("_headers", "/*\n  A: b"), ("_redirects", redirects), (IGNORE_FILE, "_headers")] {
        fs::write(dir.path().join(name), text).expect("a file");
    }

    let index = index(&assets(&dir, None)).expect("a valid site");
    assert_eq!((index.headers.as_str(), index.redirects.as_str()), ("/*\n  A: b", redirects));
    assert_eq!(published(&dir), ["/a"]);

    let artifact = Artifact::from_assets(&assets(&dir, None)).expect("a valid site");
    assert!(artifact.omitted.is_empty());
    assert!(matches!(&artifact.skipped_rules[..], [rule] if rule.starts_with("line 2 of _redirects does not apply")));
}

#[test]
fn restriction_of_another_server_is_an_error() {
    let with_rules = |file: &str, text: &str| {
        let dir = site(&["index.html", "staff/pay.html"]);
        fs::write(dir.path().join(file), text).expect("a file");
        index(&assets(&dir, None))
    };

    for (file, text) in [
        ("_headers", "/staff/*\n  Basic-Auth: a:b"),
        ("_headers", "/*/*\n  basic-auth : a:b"),
        ("_redirects", "\n/staff/* /404.html 404!"),
        ("_redirects", "\n/staff/* 200! Role=admin"),
        ("_redirects", "\n/staff/* /login 401"),
        ("_redirects", "\n/Staff/:page /login 302!"),
        ("netlify.toml", "[[redirects]]\nconditions = {Role = ['admin']}"),
        ("netlify.toml", "[[redirects]]\nfrom = '/staff/*'\nstatus = 404\nforce = true"),
        ("staff/.htaccess", "\nAuthType Basic"),
    ] {
        assert!(matches!(with_rules(file, text), Err(AssetsError::Restriction { line: 2, .. })), "{text}");
    }
    for text in
        ["/* /404.html 404", "/old /new 301!", "https://old.test/* https://new.test/:splat 301!", "# /a /b 404!"]
    {
        assert!(with_rules("_redirects", text).is_ok(), "{text}");
    }
}

#[test]
fn security_header_that_does_not_apply_is_an_error() {
    let with_headers = |text: &str| {
        let dir = site(&["index.html"]);
        fs::write(dir.path().join("_headers"), text).expect("a file");
        index(&assets(&dir, None))
    };

    for text in [
        "\n/*\n  Content-Security-Policy default-src 'self'",
        "/*\n  Content-Security-Policy:\n    script-src 'self' https://cdn.test",
        "\n/*/*\n  X-Frame-Options: DENY",
    ] {
        assert!(matches!(with_headers(text), Err(AssetsError::SecurityHeader { line: 3, .. })), "{text}");
    }
    assert!(with_headers("/*\n  X-Frame-Options: DENY\n  Cache-Control immutable").is_ok());
}

#[test]
fn ignored_files_and_credentials_are_not_published() {
    let dir = site(&["index.html", "prod.env", "dump.sql"]);
    fs::write(dir.path().join(".gitignore"), "*.sql").expect("a file");
    fs::write(dir.path().join("kubeconfig"), "clusters: []\nusers: [{user: {token: a}}]").expect("a file");
    assert_eq!(published(&dir), ["/index.html"]);
}

#[test]
fn files_that_need_a_handler_are_not_published_without_one() {
    let handler_first = vec!["/*".to_owned()].try_into().expect("a valid pattern");
    let dir = site(&["a"]);
    assert!(matches!(index(&Assets { handler_first, ..assets(&dir, None) }), Err(AssetsError::NoHandler)));
}

#[test]
fn project_with_a_handler_and_an_ignore_file_publishes_the_rest() {
    let dir = site(&["coracle.toml", ".assetsignore", "app.js", "app.js~", "app.js.gz", "app.json"]);
    let listing =
        asset_dir::list(dir.path(), &Filter::default(), true, &[dir.path().join("app.js")]).expect("a valid site");
    assert_eq!(Vec::from_iter(listing.files.into_keys()), ["/app.json"]);
}

#[test]
fn source_directory_is_rejected() {
    for (manifest, has_handler) in [("Cargo.toml", false), ("coracle.toml", true)] {
        let packed = pack(&assets(&site(&["index.html", manifest]), None), has_handler, &[]);
        assert!(matches!(packed, Err(AssetsError::SourceDirectory(name)) if name == manifest));
    }
}

#[cfg(unix)]
#[test]
fn symlink_is_followed_only_to_a_published_file() {
    let outside = site(&["secret"]);
    let with_link = |target: &Path| {
        let dir = site(&["docs/a", ".env", ".git/config"]);
        std::os::unix::fs::symlink(target, dir.path().join("link")).expect("a symlink");
        dir
    };
    assert_eq!(published(&with_link(Path::new("docs"))), ["/docs/a", "/link/a"]);

    let secret = outside.path().join("secret");
    for target in ["..", ".", ".env", ".git/config"].map(Path::new).into_iter().chain([secret.as_path()]) {
        let result = index(&assets(&with_link(target), None));
        assert!(matches!(&result, Err(AssetsError::Symlink { link, .. }) if link.ends_with("link")), "{result:?}");
    }
}

#[test]
fn oversized_site_is_rejected_before_it_is_read() {
    let dir = site(&["a"]);
    File::create(dir.path().join("b")).and_then(|file| file.set_len(BYTES_MAX)).expect("a sparse file");
    assert!(matches!(asset_dir::list(dir.path(), &Filter::default(), false, &[]), Err(AssetsError::TooLarge)));
}

#[test]
fn fallback_must_be_a_published_file() {
    let dir = site(&["app/index.html", ".env"]);
    for name in ["app/index.html", "/app/index.html", r".\app\index.html"] {
        let index = index(&assets(&dir, Some(name))).expect("a valid fallback");
        assert_eq!(index.fallback.as_deref(), Some("/app/index.html"));
    }
    for name in ["index.html", ".env", "../app/index.html", "app", ""] {
        assert!(matches!(index(&assets(&dir, Some(name))), Err(AssetsError::Fallback(_))), "{name}");
    }
}

#[test]
fn text_is_compressed_regardless_of_stale_siblings() {
    let dir = site(&["a.js.br", "a.js.gz"]);
    let script = "let a = 1;".repeat(100).into_bytes();
    for name in ["a.js", "b.png"] {
        fs::write(dir.path().join(name), &script).expect("a file");
    }

    let files = index(&assets(&dir, None)).expect("a valid site").files;
    let gzip = files["/a.js"].gzip.as_ref().expect("a compressed copy");
    assert!(Digest::of(&compress(&script).expect("gzip")).hex().starts_with(&gzip.hash));
    assert_eq!(files["/b.png"].gzip, None);
}

#[test]
fn content_type_follows_the_extension() {
    for (path, expected) in [
        ("/a.HTML", "text/html; charset=utf-8"),
        ("/a.js", "text/javascript; charset=utf-8"),
        ("/a.mjs", "text/javascript; charset=utf-8"),
        ("/a.js.map", "application/json"),
        ("/a.wasm", "application/wasm"),
        ("/a.webmanifest", "application/manifest+json"),
        ("/a.svg", "image/svg+xml"),
        ("/a.html/css", "application/octet-stream"),
    ] {
        assert_eq!(content_type(path), expected, "{path}");
    }
}
