//! Static sites, and static files beside a handler.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
};

use flate2::read::GzDecoder;
use tempfile::TempDir;

use super::{address, cli, deploy, expect_exit, get, run, serve};
use crate::{
    cluster::{Cluster, guest},
    http::get_until_ok,
    poll::TIMEOUT,
};

const NAVIGATION: &str = "Sec-Fetch-Mode: navigate";
const PROBE: &str = "User-Agent: kube-probe/1.36";

struct Response {
    code: u16,
    head: String,
    body: Vec<u8>,
}

impl Response {
    fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }

    fn text(&self) -> (u16, &str) {
        (self.code, str::from_utf8(&self.body).expect("UTF-8 body"))
    }
}

/// Sends a request such as `GET /`. HTTP/1.0 keeps the response from being chunked.
fn send(address: SocketAddr, request: &str, headers: &[&str]) -> Response {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    let headers = headers.iter().fold(String::new(), |lines, header| lines + header + "\r\n");
    stream.write_all(format!("{request} HTTP/1.0\r\nHost: site\r\n{headers}\r\n").as_bytes()).expect("send request");

    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).expect("read response");
    let body = bytes.split_off(memchr::memmem::find(&bytes, b"\r\n\r\n").expect("complete head") + 4);
    let head = String::from_utf8(bytes).expect("UTF-8 head");
    Response { code: head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("status code"), head, body }
}

fn script() -> String {
    "console.log(1);\n".repeat(100)
}

fn site() -> TempDir {
    let dir = tempfile::tempdir().expect("create directory");
    for (name, content) in [
        ("index.html", "home"),
        ("404.html", "lost"),
        ("about.html", "about"),
        ("docs/index.html", "docs"),
        ("app.js", script().as_str()),
        ("app.js.br", "stale"),
        (".env", "secret"),
        (".well-known/security.txt", "contact"),
    ] {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create directory");
        fs::write(path, content).expect("write file");
    }
    dir
}

#[test]
fn site_is_served_with_validators_ranges_and_compression() {
    let cluster = Cluster::up();
    let site = site();
    let video: Vec<u8> = (0..5_000_000_u32).map(|offset| (offset % 251) as u8).collect();
    fs::write(site.path().join("video.mp4"), &video).expect("write file");
    let address = deploy(&cluster, site.path(), &["--name", "site"]);

    let plain = send(address, "GET /app.js", &[]);
    assert_eq!(plain.text(), (200, script().as_str()));
    assert_eq!(plain.header("content-type"), "text/javascript; charset=utf-8");
    assert_eq!([plain.header("cache-control"), plain.header("vary")], ["no-cache", "accept-encoding"]);
    let head = send(address, "HEAD /app.js", &[]);
    assert_eq!((head.text(), head.header("content-length")), ((200, ""), "1600"));

    let etag = plain.header("etag");
    let unless_cached = format!("If-None-Match: W/{etag}");
    assert_eq!(send(address, "GET /app.js", &[&unless_cached]).text(), (304, ""));
    let gzip = send(address, "GET /app.js", &[&unless_cached, "Accept-Encoding: br, gzip"]);
    assert_eq!((gzip.code, gzip.header("content-encoding")), (200, "gzip"));
    assert_eq!(std::io::read_to_string(GzDecoder::new(gzip.body.as_slice())).expect("decompress"), script());

    let part = send(address, "GET /app.js", &["Range: bytes=8-10", &format!("If-Range: {etag}")]);
    assert_eq!((part.text(), part.header("content-range")), ((206, "log"), "bytes 8-10/1600"));
    assert_eq!(send(address, "GET /app.js", &["Range: bytes=8-10", "If-Range: \"old\""]).code, 200);
    assert_eq!(send(address, "GET /app.js", &["Range: bytes=1600-"]).code, 416);
    assert!(send(address, "GET /video.mp4", &["Range: bytes=7-"]).body == video[7..]);

    assert_eq!(["/", "/about", "/docs/"].map(|path| get(address, path)), ["home", "about", "docs"]);
    assert_eq!(send(address, "GET /docs?a=b", &[]).header("location"), "/docs/?a=b");
    assert_eq!(send(address, "POST /", &["Content-Length: 0"]).code, 405);

    assert_eq!(get(address, "/.well-known/security.txt"), "contact");
    for path in ["/missing", "/.env", "/%2eenv", "//docs", "/docs/../index.html", "/..%2f..%2fimages.json"] {
        assert_eq!(send(address, &format!("GET {path}"), &[]).text(), (404, "lost"), "{path}");
    }
}

#[test]
fn fallback_of_a_site_follows_deployments_and_survives_a_runtime_restart() {
    let cluster = Cluster::up();
    let site = site();
    let arguments = ["--name", "site", "--fallback", "index.html", "--health", "/"];
    let address = deploy(&cluster, site.path(), &arguments);

    let page = send(address, "GET /users/7", &[]);
    assert_eq!(page.text(), (200, "home"));
    assert_eq!(send(address, "GET /missing.js", &[NAVIGATION]).code, 404);
    assert_eq!(send(address, "GET /healthz", &[PROBE]).code, 404);

    fs::write(site.path().join("index.html"), "next").expect("write file");
    let address = deploy(&cluster, site.path(), &arguments);
    let unless_cached = format!("If-None-Match: {}", page.header("etag"));
    cluster.poll(|| match send(address, "GET /users/7", &[&unless_cached]).text() {
        (200, "next") => Ok(()),
        other => Err(format!("{other:?}")),
    });

    cluster.kill_runtime();
    assert_eq!(get_until_ok(address, "/about").0.body, "about");
}

#[test]
fn handler_gets_every_request_that_is_not_for_a_file() {
    let cluster = Cluster::up();
    let site = site();
    let assets = ["--assets", site.path().to_str().expect("UTF-8 path"), "--fallback", "index.html"];
    let address = deploy(&cluster, &guest("probe-http.wasm"), &assets);

    assert_eq!(get(address, "/"), "home");
    assert_eq!(send(address, "POST /", &["Content-Length: 0"]).text(), (200, "probe\n"));
    assert_eq!(send(address, "GET /status/201", &[NAVIGATION]).code, 201);
    assert_eq!(send(address, "GET /users/7", &[NAVIGATION]).text(), (200, "home"));
    assert_eq!(send(address, "GET /users/7", &[]).text(), (404, "unknown path\n"));
    assert_eq!(send(address, "GET /missing.js", &[NAVIGATION]).text(), (404, "lost"));

    assert_eq!(send(address, "GET /", &[PROBE]).text(), (200, "probe\n"));
    assert_eq!(send(address, "GET /users/7", &[PROBE, NAVIGATION]).code, 404);
}

#[test]
fn private_files_are_named_at_deployment_and_not_served() {
    let cluster = Cluster::up();
    let site = site();
    let handler = site.path().join("server.wasm");
    fs::copy(guest("probe-http.wasm"), &handler).expect("copy guest");
    fs::write(site.path().join("_worker.js"), "const key = 1;").expect("write file");
    fs::write(site.path().join(".assetsignore"), "docs/\n").expect("write file");

    let (url, stderr) = expect_exit(0, serve(&cluster, &handler, &["--detach", "--assets"]).arg(site.path()));

    for (path, name) in
        [("/server.wasm", "/server.wasm"), ("/_worker.js", "/_worker.js"), ("/docs/index.html", "/docs")]
    {
        assert_eq!(send(address(&url), &format!("GET {path}"), &[]).code, 404, "{path}");
        assert!(stderr.contains(&format!("publishing {name}: ")), "{stderr}");
    }
    assert_eq!(get(address(&url), "/about"), "about");
}

#[test]
fn entry_modules_of_other_environments_are_not_published() {
    let cluster = Cluster::up();
    let project = tempfile::tempdir().expect("create directory");
    let public = project.path().join("public");
    fs::rename(site().keep(), &public).expect("move directory");
    fs::write(public.join("worker.js"), "").expect("write file");
    fs::write(project.path().join("coracle.toml"), "environments.staging.build.entry = 'public/app.js'")
        .expect("write");
    let wrangler = "assets.directory = 'public'\nenv.staging.main = 'public/worker.js'";
    fs::write(project.path().join("wrangler.toml"), wrangler).expect("write file");

    let (_, stderr) = expect_exit(0, cli(&cluster, &["image", "push"]).arg(&public).arg("default/site"));

    assert!(stderr.contains("not publishing /app.js, /app.js.br, /worker.js: "), "{stderr}");
}

#[test]
fn handler_guards_the_files_of_run_worker_first_under_each_of_their_paths() {
    let cluster = Cluster::up();
    let project = tempfile::tempdir().expect("create directory");
    fs::rename(site().keep(), project.path().join("public")).expect("move directory");
    fs::copy(guest("probe-http.wasm"), project.path().join("app.wasm")).expect("copy guest");
    let settings = "name = 'site'\nbuild.output = 'app.wasm'\nassets.directory = 'public'";
    fs::write(project.path().join("coracle.toml"), settings).expect("write file");
    let wrangler = "[assets]\ndirectory = 'public'\nrun_worker_first = ['/docs/*', '/*.js', '!/app.js', '/about']";
    fs::write(project.path().join("wrangler.toml"), wrangler).expect("write file");

    let address = deploy(&cluster, project.path(), &[]);

    for path in ["/docs/", "/docs/index.html", "/%64ocs/index.html", "/about", "/about.html"] {
        assert_eq!(send(address, &format!("GET {path}"), &[]).text(), (404, "unknown path\n"), "{path}");
    }
    assert_eq!(get(address, "/app.js"), script());
    assert_eq!(get(address, "/"), "home");
}

#[test]
fn redirects_and_header_rules_apply_except_to_the_handler() {
    let cluster = Cluster::up();
    let site = site();
    let redirects = "/old/* /:splat 301\n/alias/* /:splat 200\n/docs/* /\n/broken";
    fs::write(site.path().join("_redirects"), redirects).expect("write file");
    fs::write(site.path().join("_headers"), "/*\n  Cache-Control: immutable").expect("write file");
    let flags = ["--detach", "--handler-first", "/docs/*", "--assets"];

    let (url, stderr) = expect_exit(0, serve(&cluster, &guest("probe-http.wasm"), &flags).arg(site.path()));

    assert!(stderr.contains("warning: line 4 of _redirects does not apply"), "{stderr}");
    let fetch = |path: &str| send(address(&url), &format!("GET {path}"), &[]);
    let moved = fetch("/old/about?a=1");
    assert_eq!((moved.code, moved.header("location")), (301, "/about?a=1"));
    let alias = fetch("/alias/about");
    assert_eq!((alias.text(), alias.header("cache-control")), ((200, "about"), "immutable"));

    for path in ["/docs/", "/alias/docs/", "/_headers", "/_redirects"] {
        let response = fetch(path);
        assert_eq!((response.text(), response.header("cache-control")), ((404, "unknown path\n"), ""), "{path}");
    }
    let missing = send(address(&url), "GET /missing", &[NAVIGATION]);
    assert_eq!((missing.text(), missing.header("cache-control")), ((404, "lost"), "no-cache"));
}

#[test]
fn site_is_deployed_from_the_configuration_that_its_build_generates() {
    let cluster = Cluster::up();
    let project = tempfile::tempdir().expect("create directory");
    let script = r#"mkdir -p out/client out/server .wrangler/deploy
        echo home >out/client/index.html; echo secret >out/server/index.html
        echo '{"assets": {"directory": "../client"}}' >out/server/wrangler.json
        echo '{"configPath": "../../out/server/wrangler.json"}' >.wrangler/deploy/config.json"#;
    fs::write(project.path().join("build.sh"), script).expect("write file");
    let settings = "name = 'site'\nbuild.command = 'sh build.sh'\nassets.directory = 'out'";
    fs::write(project.path().join("coracle.toml"), settings).expect("write file");

    let address = deploy(&cluster, project.path(), &[]);

    assert_eq!(get(address, "/"), "home\n");
    assert_eq!(send(address, "GET /server/", &[]).code, 404);
}

#[test]
fn hint_of_a_dry_run_pushes_the_image_of_its_manifests() {
    let cluster = Cluster::up();
    let site = site();
    let handler = guest("probe-http.wasm");
    let assets = ["--assets", site.path().to_str().expect("UTF-8 path")];

    for (path, assets) in [(site.path(), &assets[..0]), (handler.as_path(), &assets[..])] {
        let arguments = [&["--name", "site", "--dry-run", "--fallback", "index.html"], assets].concat();
        let (manifests, hint) = expect_exit(0, &mut run(&cluster, path, &arguments));

        let push = hint.lines().find_map(|line| line.trim().strip_prefix("coracle image push ")).expect("a hint");
        let (image, _) = expect_exit(0, cli(&cluster, &["image", "push"]).args(push.replace('\'', "").split(' ')));
        assert!(image.contains("@sha256:") && manifests.contains(image.trim()), "{image}{manifests}");
    }
}
