//! The client binary against a cluster: its Linux build, and its Windows build under Wine.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;
use tempfile::TempDir;

use super::{Process, address, expect_exit, get, laptop_access::grant};
use crate::{
    cluster::{Cluster, coracle, guest, root},
    ports::free_node_port,
};

/// The build command is valid for `sh` and `cmd`.
const SPIN_MANIFEST: &str = r#"
spin_manifest_version = 2
application.name = "spin"
trigger.http = [{ route = "/...", component = "web" }]

[component.web]
source = "app.wasm"
files = ["dist/**/*.css", { source = "dist", destination = "/www" }]
build.command = 'echo built> "build log"'
"#;

/// Returns the path of a binary, which is given relative to the directory of the full binary.
fn built(path: &str, fix: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_coracle")).with_file_name(path);
    assert!(path.exists(), "{} is missing: `{fix}` builds it", path.display());
    path
}

/// A Wine prefix with the client. Dropping it stops the prefix's processes.
struct Wine(TempDir);

impl Wine {
    fn start() -> Self {
        let wine = Self(tempfile::tempdir().expect("create directory"));
        let dir = wine.0.path();
        let client = built("../x86_64-pc-windows-gnu/debug/coracle-client.exe", "make test-windows");
        fs::copy(client, dir.join("coracle.exe")).expect("copy client");
        fs::create_dir(dir.join("prefix")).expect("create directory");

        let mut gcc = Command::new("x86_64-w64-mingw32-gcc");
        gcc.arg(root().join("tests/e2e/developer_loop/process_prng.c"));
        expect_exit(0, gcc.args(["-shared", "-ladvapi32", "-o", "bcryptprimitives.dll"]).current_dir(dir));

        // Otherwise the first client would start Wine's daemons, which would keep its pipes open.
        for (program, argument) in [("wineserver", "--persistent"), ("wine", "wineboot")] {
            let status = wine.command(program).arg(argument).stdout(Stdio::null()).stderr(Stdio::null()).status();
            assert!(status.expect("run Wine").success(), "{program} {argument}");
        }
        wine
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("WINEPREFIX", self.0.path().join("prefix")).env("WINEDEBUG", "fixme-all").stdin(Stdio::null());
        // Wine would offer to download the first two, and add entries to the user's desktop menu.
        command.env("WINEDLLOVERRIDES", "mscoree,mshtml,winemenubuilder.exe=").env_remove("DISPLAY");
        command
    }

    fn client(&self) -> Command {
        let mut command = self.command("wine");
        command.arg(self.0.path().join("coracle.exe"));
        command
    }
}

impl Drop for Wine {
    fn drop(&mut self) {
        let _ = self.command("wineserver").arg("--kill").status();
    }
}

fn deploys_and_operates_apps(client: impl Fn() -> Command) {
    let cluster = Cluster::up();
    let laptop = tempfile::tempdir().expect("create directory");
    let dir = laptop.path();
    fs::copy(grant(&cluster, "ana", "--namespace=shop"), dir.join("kubeconfig")).expect("copy kubeconfig");
    fs::copy(guest("probe-http.wasm"), dir.join("app.wasm")).expect("copy guest");
    fs::create_dir_all(dir.join("dist/css")).expect("create directory");
    for (file, content) in [("dist/index.html", "home"), ("dist/css/site.css", "p {}"), ("spin.toml", SPIN_MANIFEST)] {
        fs::write(dir.join(file), content).expect("write file");
    }

    let on_laptop = |mut command: Command, line: &str| {
        command.env("KUBECONFIG", "kubeconfig").current_dir(dir).stdin(Stdio::null()).args(line.split(' '));
        command
    };
    let stdout = |line: &str| expect_exit(0, &mut on_laptop(client(), line)).0;
    let sql = |statement: &str| expect_exit(0, on_laptop(client(), "sql -o json app").arg(statement)).0;

    let app = address(&stdout(&format!("deploy app.wasm --name app --node-port {}", free_node_port())));
    let site = address(&stdout(&format!("deploy dist --name site --node-port {}", free_node_port())));
    assert_eq!([get(site, "/"), get(site, "/css/site.css")], ["home", "p {}"]);

    get(app, "/log/before-following");
    let logs = Process::spawn(on_laptop(client(), "logs app --follow"));
    logs.wait_for("before-following");
    get(app, "/log/while-following");
    logs.wait_for("while-following");

    sql("CREATE TABLE orders (item); INSERT INTO orders VALUES ('oar')");
    stdout("sql export app copy.db");
    sql("DELETE FROM orders");
    stdout("sql import app copy.db --yes");
    let result: Value = serde_json::from_str(&sql("SELECT item FROM orders")).expect("valid JSON");
    assert_eq!(result["rows"][0][0], "oar");

    stdout("deploy spin.toml --name spin --dry-run");
    assert_eq!(fs::read_to_string(dir.join("build log")).expect("read file").trim_end(), "built");

    // A push prints the image's digest.
    for line in ["image push app.wasm shop/copy --assets dist", "image push spin.toml shop/spin"] {
        assert_eq!(stdout(line), expect_exit(0, &mut on_laptop(coracle(), line)).0, "{line}");
    }
}

#[test]
fn linux_client_deploys_and_operates_apps() {
    let client = built("coracle-client", "cargo build -p client");
    deploys_and_operates_apps(|| Command::new(&client));
}

#[test]
fn windows_client_deploys_and_operates_apps() {
    let wine = Wine::start();
    deploys_and_operates_apps(|| wine.client());
}
