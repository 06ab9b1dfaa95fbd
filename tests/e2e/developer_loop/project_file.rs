//! `coracle.toml`, `coracle init` and `coracle deploy`.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
};

use tempfile::TempDir;

use super::{Process, address, cli, deploy, expect_exit, get, run, serve};
use crate::{
    cluster::{Cluster, coracle, guest},
    poll::{TIMEOUT, poll},
    ports::free_node_port,
};

fn write(dir: &Path, file: &str, content: impl AsRef<[u8]>) {
    let path = dir.join(file);
    fs::create_dir_all(path.parent().expect("a file")).expect("create directory");
    fs::write(path, content).expect("write file");
}

/// Returns the project of the app `shop`, whose handler is a prebuilt binary.
fn project(settings: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("create directory");
    fs::copy(guest("probe-http.wasm"), dir.path().join("app.wasm")).expect("copy guest");
    configure(dir.path(), settings);
    dir
}

fn configure(dir: &Path, settings: &str) {
    write(dir, "coracle.toml", format!("name = 'shop'\nhealth = '/'\nbuild.output = 'app.wasm'\n{settings}"));
}

fn in_dir(cluster: &Cluster, dir: &Path, arguments: &[&str]) -> Command {
    let mut command = cli(cluster, arguments);
    command.current_dir(dir);
    command
}

#[test]
fn second_deployment_needs_no_flags_and_keeps_the_scale() {
    let cluster = Cluster::up();
    let settings =
        |text: &str| format!("node_port = {}\nresources.memory = '64Mi'\nenv.TEXT = '{text}'", free_node_port());
    let dir = project(&settings("first"));
    let (url, _) = expect_exit(0, &mut in_dir(&cluster, dir.path(), &["deploy"]));
    assert_eq!(get(address(&url), "/env/TEXT"), "first");
    expect_exit(0, &mut in_dir(&cluster, dir.path(), &["scale", "2"]));

    configure(dir.path(), &settings("second"));
    write(dir.path(), "docs/notes.txt", "");
    let (_, stderr) = expect_exit(0, &mut in_dir(&cluster, &dir.path().join("docs"), &["deploy"]));

    assert!(!stderr.contains("this run"), "{stderr}");
    assert_eq!(cluster.field("deployment/shop", ".spec.replicas"), "2");
    let container =
        |field: &str| cluster.field("deployment/shop", &format!(".spec.template.spec.containers[0].{field}"));
    assert_eq!(container("resources.limits.memory"), "64Mi");
    assert!(container("env").contains("second"));
}

#[test]
fn environment_is_deployed_beside_the_top_level() {
    let cluster = Cluster::up();
    let dir = project("env.TEXT = 'live'\nenvironments.staging.env.TEXT = 'test'");
    let live = deploy(&cluster, dir.path(), &[]);
    let staging = deploy(&cluster, &dir.path().join("coracle.toml"), &["--environment", "staging"]);

    assert_eq!([live, staging].map(|address| get(address, "/env/TEXT")), ["live", "test"]);
    assert_eq!(cluster.field("deployment/shop-staging", ".spec.replicas"), "1");
}

#[test]
fn environment_does_not_inherit_a_data_location() {
    for (annotation, value) in [("sqlite", "cluster:orders"), ("key-value", "redis://db.example:6379")] {
        let setting = format!("annotations.'coracle.dev/{annotation}' = '{value}'");
        let dry_run = |code, staging: &str| {
            let dir = project(&format!("{setting}\n[environments.staging]\n{staging}"));
            expect_exit(code, coracle().args(["deploy", "--dry-run", "--environment", "staging"]).current_dir(&dir))
        };

        let (_, stderr) = dry_run(1, "");
        assert!(stderr.contains("environment staging would inherit") && stderr.contains(annotation), "{stderr}");
        let (manifests, _) = dry_run(0, &setting);
        assert!(manifests.contains(value), "{manifests}");
    }
}

#[test]
fn sql_commands_use_the_database_that_the_app_opens() {
    let cluster = Cluster::up();
    let dir = project("annotations.'coracle.dev/sqlite' = 'cluster:orders'");
    let sql = |code, arguments: &[&str]| expect_exit(code, in_dir(&cluster, dir.path(), &["sql"]).args(arguments));
    cluster.wait_for("create", "namespace/default");

    // Before the first deployment, only the project file has the location.
    sql(0, &["CREATE TABLE used (x)"]);
    sql(0, &["cluster:shop", "CREATE TABLE unused (x)"]);
    deploy(&cluster, dir.path(), &[]);
    assert_eq!(expect_exit(0, &mut cli(&cluster, &["sql", "shop", ".tables"])).0.trim(), "used");

    sql(0, &["export", "shop", "backup.db"]);
    let backup = rusqlite::Connection::open(dir.path().join("backup.db")).expect("open the export");
    assert_eq!(backup.query_row("SELECT name FROM sqlite_schema", [], |row| row.get(0)), Ok("used".to_owned()));
    assert!(sql(1, &["delete", "shop", "--yes"]).1.contains("pass cluster:orders or cluster:shop"));

    let on_volume = r#"{"spec": {"template": {"metadata": {"annotations": {"coracle.dev/sqlite": "/data"}}}}}"#;
    cluster.kubectl(&["patch", "deployment/shop", "--patch", on_volume]);
    assert!(sql(1, &["export", "shop", "other.db"]).1.contains("which this command cannot reach"));
}

#[test]
fn manifests_of_a_dry_run_give_the_same_app() {
    let cluster = Cluster::up();
    let port = free_node_port();
    let dir = project(&format!(
        "node_port = {port}\nsecrets = ['ADMIN_TOKEN']\nmigrations = 'sql'\nassets.directory = 'public'\nautoscaling.max = 3"
    ));
    // This guest has a database, and traps without its secret.
    fs::copy(guest("sqlite-orders.wasm"), dir.path().join("app.wasm")).expect("copy guest");
    write(dir.path(), "sql/0001_orders.sql", "CREATE TABLE orders (item TEXT);");
    write(dir.path(), "public/about.txt", "static");
    write(dir.path(), ".env", "ADMIN_TOKEN=hunter2\n");
    expect_exit(0, &mut in_dir(&cluster, dir.path(), &["secret", "set", "--env-file", ".env"]));

    let (manifests, _) =
        expect_exit(0, &mut in_dir(&cluster, dir.path(), &["deploy", "--health", "/healthz", "--dry-run"]));
    assert!(!manifests.contains("hunter2") && !manifests.contains(" replicas:"), "{manifests}");
    expect_exit(
        0,
        &mut in_dir(&cluster, dir.path(), &["image", "push", "app.wasm", "default/shop", "--assets", "public"]),
    );
    cluster.kubectl_with(&["apply", "-f", "-"], &manifests);
    cluster.kubectl(&["rollout", "status", "deployment/shop", "--timeout=120s"]);
    assert_eq!(cluster.field("hpa/shop", ".spec.maxReplicas"), "3");
    let (tables, _) = expect_exit(0, &mut cli(&cluster, &["sql", "shop", ".tables"]));
    assert!(tables.contains("orders"), "{tables}");
    let applied = cluster.field("deployment/shop", ".spec.template");

    cluster.kubectl_with(&["delete", "--cascade=foreground", "-f", "-"], &manifests);
    let (url, _) = expect_exit(0, &mut in_dir(&cluster, dir.path(), &["deploy", "--health", "/healthz"]));
    assert_eq!(cluster.field("deployment/shop", ".spec.template"), applied);
    assert_eq!(get(address(&url), "/healthz").trim(), "ok");
    assert_eq!(get(address(&url), "/about.txt"), "static");
}

#[test]
fn files_as_windows_saves_them_give_the_same_manifests() {
    let manifests = |encode: fn(&str) -> Vec<u8>| {
        let dir = project("");
        for (file, content) in [
            (
                "coracle.toml",
                "name = 'shop'\nmigrations = 'db/sql'\nenv_file = 'db/vars'\n[build]\noutput = 'app.wasm'\n",
            ),
            ("db/vars", "A=1\nB=\"two words\"\n"),
            ("db/sql/0001_orders.sql", "CREATE TABLE orders (\n  item TEXT\n);\n"),
        ] {
            write(dir.path(), file, encode(content));
        }
        expect_exit(0, coracle().args(["deploy", "--dry-run", "-n", "default"]).arg(dir.path())).0
    };
    fn notepad(text: &str) -> String {
        format!("\u{feff}{}", text.replace('\n', "\r\n").replace('/', "\\"))
    }

    let expected = manifests(|text| text.into());
    assert!(expected.contains("two words") && expected.contains("kind: ConfigMap"), "{expected}");
    assert_eq!(manifests(|text| notepad(text).into()), expected);
    assert_eq!(manifests(|text| notepad(text).encode_utf16().flat_map(u16::to_le_bytes).collect()), expected);
}

#[test]
fn unknown_key_stops_a_deployment() {
    let dir = project("replica = 2");
    let (_, stderr) = expect_exit(1, coracle().args(["deploy", "--dry-run"]).arg(dir.path()));
    assert!(stderr.contains("coracle.toml:4: unknown key `replica`; the nearest valid key is `replicas`"), "{stderr}");
}

#[test]
fn file_that_init_writes_deploys_unchanged() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    write(dir.path(), "site/index.html", "home");
    for (project, binary) in [("server", "probe-http.wasm"), ("command", "probe.wasm")] {
        write(dir.path(), &format!("{project}/{project}.wasm"), fs::read(guest(binary)).expect("read guest"));
    }

    for (project, page) in [("site", "home"), ("server", "probe\n")] {
        expect_exit(0, coracle().arg("init").arg(dir.path().join(project)));
        assert_eq!(get(deploy(&cluster, &dir.path().join(project), &[]), "/"), page);
    }
    expect_exit(0, coracle().arg("init").arg(dir.path().join("command")));
    expect_exit(0, &mut in_dir(&cluster, dir.path(), &["deploy", "command", "--", "exit", "0"]));
}

#[test]
fn new_file_does_not_abandon_the_data_of_earlier_flags() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let binary = dir.path().join("shop.wasm");
    fs::copy(guest("probe-http.wasm"), &binary).expect("copy guest");
    deploy(&cluster, &binary, &["--volume", "data:/data", "--env", "TEXT=flag"]);
    let template = cluster.field("deployment/shop", ".spec.template");

    expect_exit(0, coracle().arg("init").arg(dir.path()));
    let (_, stderr) = expect_exit(1, &mut in_dir(&cluster, dir.path(), &["deploy"]));
    for part in ["the environment variable TEXT", "SQLite data in the volume data", "nothing was changed"] {
        assert!(stderr.contains(part), "{stderr}");
    }
    assert_eq!(cluster.field("deployment/shop", ".spec.template"), template);

    configure(
        dir.path(),
        "volumes.data = { path = '/data', claim = 'data' }\nannotations.'coracle.dev/sqlite' = '/data'",
    );
    fs::rename(binary, dir.path().join("app.wasm")).expect("rename guest");
    let (_, stderr) = expect_exit(0, &mut serve(&cluster, dir.path(), &["--detach"]));
    assert!(!stderr.contains("this run leaves"), "{stderr}");
}

#[test]
fn missing_secret_is_reported_before_the_build() {
    let cluster = Cluster::up();
    let dir = project("build.command = 'touch built'\nsecrets = ['TOKEN']");
    let (_, stderr) = expect_exit(1, &mut in_dir(&cluster, dir.path(), &["deploy"]));

    assert!(stderr.contains("coracle secret set"), "{stderr}");
    assert!(!dir.path().join("built").exists());
}

#[test]
fn watch_rereads_the_file_and_sees_assets() {
    let cluster = Cluster::up();
    let dir = project("assets.directory = 'dist'");
    write(dir.path(), "dist/a.txt", "first");
    let process = Process::spawn(serve(&cluster, dir.path(), &["--watch"]));
    process.wait_for("http://");
    let image = || cluster.field("deployment/shop", ".spec.template.spec.containers[0].image");
    let first = image();

    write(dir.path(), "dist/a.txt", "second");
    process.wait_for("is ready");
    assert_ne!(image(), first);

    configure(dir.path(), "asset.directory = 'dist'");
    process.wait_for("unknown key `asset`");
    configure(dir.path(), "replicas = 2");
    process.wait_for("removes the static files");
    process.wait_for("is ready");
    assert_eq!(cluster.field("deployment/shop", ".spec.replicas"), "2");
}

#[test]
fn host_that_no_node_can_serve_leaves_the_node_port() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind");
    let port = taken.local_addr().expect("address").port().to_string();
    let cluster = Cluster::up_with(&["--ingress-http-port", &port, "--ingress-https-port", "0"]);
    let binary = guest("probe-http.wasm");
    let address = deploy(&cluster, &binary, &[]);

    let (_, stderr) = expect_exit(1, &mut run(&cluster, &binary, &["--detach", "--host", "shop.localhost"]));
    assert!(stderr.contains("CORACLE_INGRESS_HTTP_PORT"), "{stderr}");
    assert_eq!(cluster.kubectl(&["get", "ingresses", "-o", "name"]), "");
    poll(TIMEOUT, || TcpStream::connect(address)).expect("the node port is open again");
    assert_eq!(get(address, "/"), "probe\n");
}
