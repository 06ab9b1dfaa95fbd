//! Runs the blocks of `docs/apps/postgresql.md` and `docs/apps/valkey.md`, with stand-ins for the official images.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use serde_json::json;
use tempfile::TempDir;
use test_support::{HostImage, path_with_tools, require_root, require_tool, skip_unless, tool};

use super::{cli, expect_exit};
use crate::{
    cluster::{Cluster, coracle, root},
    process::{assert_fails, output_with, succeeded},
};

const POSTGRES_IMAGE: &str = "docker.io/library/postgres:18";
const VALKEY_IMAGE: &str = "docker.io/valkey/valkey:9.1";
/// The app in the pages' commands.
const APP: &str = "shop";

/// The documented behaviour of the official entrypoint, for the variables that the page sets.
const POSTGRES_ENTRYPOINT: &str = r#"#!/bin/sh -e
if [ "$1" = postgres ] && [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "${POSTGRES_PASSWORD:?}" >/tmp/password
    initdb --pwfile=/tmp/password --encoding=UTF8 --no-sync $POSTGRES_INITDB_ARGS
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
fi
exec "$@"
"#;

#[test]
fn postgresql_data_survives_pod_deletion_and_is_restored() {
    require_root!();
    skip_unless!(postgresql_dir().is_some(), "requires Debian's PostgreSQL; see `scripts/setup.sh test`");
    let cluster = Cluster::up();
    let page = start_postgresql(&cluster);
    deploy_client(&cluster, POSTGRES_IMAGE);
    let sql = |statement: &str| in_app(&cluster, &format!("psql -qAt $DATABASE_URL -c '{statement}'"));

    sql("CREATE TABLE orders AS SELECT generate_series(1, 3) AS id");
    page.run("Back up");
    sql("INSERT INTO orders VALUES (4)");
    replace_pod(&cluster, "postgres");
    assert_eq!(sql("SELECT sum(id) FROM orders"), "10\n");

    page.run("Restore");
    assert_eq!(sql("SELECT sum(id) FROM orders"), "6\n");

    page.start_again_without_data("postgres");
    page.run("Restore");
    assert_eq!(sql("SELECT sum(id) FROM orders"), "6\n");

    let wrong_password = "psql postgresql://postgres:wrong@postgres.postgres.svc 2>&1 || true";
    assert!(in_app(&cluster, wrong_password).contains("password authentication failed"));
}

#[test]
fn valkey_data_survives_pod_deletion_and_is_restored() {
    require_root!();
    require_tool!("valkey-server");
    let cluster = Cluster::up();
    import_valkey(&cluster);
    let page = Page::new(&cluster, "valkey");
    page.set_up();
    deploy_client(&cluster, VALKEY_IMAGE);
    let valkey = |command: &str| in_app(&cluster, &format!("valkey-cli -e --no-auth-warning -u $REDIS_URL {command}"));

    valkey("set orders 3");
    page.run("Back up");
    valkey("incr orders");
    replace_pod(&cluster, "valkey");
    assert_eq!(valkey("get orders"), "4\n");

    let file = page.dir.path().join("valkey.rdb");
    let backup = fs::read(&file).expect("read backup");
    fs::write(&file, &backup[..backup.len() - 10]).expect("truncate backup");
    assert_fails(page.try_run("Restore"), "exit code 1");
    assert_eq!(valkey("get orders"), "4\n");

    fs::write(&file, backup).expect("write backup");
    page.run("Restore");
    assert_eq!(valkey("get orders"), "3\n");

    page.start_again_without_data("valkey");
    page.run("Restore");
    assert_eq!(valkey("incr orders"), "4\n");
    replace_pod(&cluster, "valkey");
    assert_eq!(valkey("get orders"), "4\n");

    assert!(in_app(&cluster, "valkey-cli -h valkey.valkey.svc get orders").contains("NOAUTH"));
}

/// Starts PostgreSQL as its page does, and sets the secret `DATABASE_URL` of the app `shop`. Requires root and [`postgresql_dir`].
pub fn start_postgresql(cluster: &Cluster) -> Page<'_> {
    import_postgresql(cluster);
    let page = Page::new(cluster, "postgresql");
    page.set_up();
    page
}

/// Returns the unpacked `/usr/lib/postgresql/VERSION`, which exists only on hosts with apt.
pub fn postgresql_dir() -> Option<PathBuf> {
    let mut versions = fs::read_dir(root().join(".tools/servers/usr/lib/postgresql")).ok()?;
    Some(versions.next()?.ok()?.path())
}

fn import_postgresql(cluster: &Cluster) {
    let dir = postgresql_dir().expect("PostgreSQL is unpacked");
    let version = dir.file_name().expect("a version").display();
    let prefix = format!("/usr/lib/postgresql/{version}");
    let share = format!("/usr/share/postgresql/{version}");

    let mut image = HostImage::with_busybox();
    // All of `lib` would bring LLVM.
    for file in ["lib/dict_snowball.so", "lib/plpgsql.so"] {
        image.copy(dir.join(file), &format!("{prefix}/{file}"));
    }
    for program in ["initdb", "pg_dump", "pg_isready", "pg_restore", "postgres", "psql"] {
        image.copy(dir.join("bin").join(program), &format!("{prefix}/bin/{program}"));
    }
    image.copy(root().join(format!(".tools/servers{share}")), &share);
    image.copy("/usr/share/zoneinfo/UTC", "/usr/share/zoneinfo/UTC");
    image.file("/etc/passwd", "postgres:x:999:999::/var/lib/postgresql:/bin/sh\n");
    image.file("/bin/docker-entrypoint.sh", POSTGRES_ENTRYPOINT).writable_dir("/var/run/postgresql");

    let config = json!({
        "Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["postgres"], "StopSignal": "SIGINT",
        "Env": [format!("PATH=/bin:{prefix}/bin"), "TZ=UTC"],
    });
    import(cluster, image.save(POSTGRES_IMAGE, &config));
}

fn import_valkey(cluster: &Cluster) {
    let server = fs::canonicalize(tool("valkey-server")).expect("resolve link");
    let mut image = HostImage::with_busybox();
    image.copy(&server, "/bin/valkey-server").symlink("/bin/valkey-check-rdb", "valkey-server");
    image.copy(server.with_file_name("valkey-cli"), "/bin/valkey-cli");
    import(cluster, image.save(VALKEY_IMAGE, &json!({"Env": ["PATH=/bin"]})));
}

fn import(cluster: &Cluster, archive: Vec<u8>) {
    let mut command = coracle();
    command.args(["image", "import", "-", "--local", "--data-dir"]).arg(cluster.data());
    succeeded(output_with(&mut command, archive));
}

/// Deploys an app that only has the image's client program.
fn deploy_client(cluster: &Cluster, image: &str) {
    let mut command = cli(cluster, &["deploy", image, "--name", APP, "--health", "none"]);
    expect_exit(0, command.args(["--", "sh", "-c", "trap exit INT TERM; sleep 600 & wait"]));
}

/// Runs a script with the app's secrets, and returns its stdout.
fn in_app(cluster: &Cluster, script: &str) -> String {
    expect_exit(0, &mut cli(cluster, &["task", APP, "--", "sh", "-c", script])).0
}

/// Deletes the Pod of the StatefulSet `name`, in the namespace `name`, and waits for its replacement.
fn replace_pod(cluster: &Cluster, name: &str) {
    let pod = format!("pod/{name}-0");
    cluster.kubectl(&["-n", name, "delete", &pod]);
    cluster.kubectl(&["-n", name, "wait", "--for=create", "--for=condition=Ready", &pod, "--timeout=2m"]);
}

/// A page in `docs/apps`, and the directory in which its reader types.
pub struct Page<'a> {
    cluster: &'a Cluster,
    text: String,
    dir: TempDir,
}

impl<'a> Page<'a> {
    /// Reads the page, and saves its manifest.
    fn new(cluster: &'a Cluster, name: &str) -> Self {
        let text = fs::read_to_string(root().join(format!("docs/apps/{name}.md"))).expect("read page");
        let dir = tempfile::tempdir().expect("create directory");
        let file = between(&text, "Save this as `", "`");
        fs::write(dir.path().join(file), between(&text, "```yaml\n", "```")).expect("write manifest");
        Self { cluster, text, dir }
    }

    fn set_up(&self) {
        self.run("Start the server");
        self.run("Connect an app");
    }

    fn start_again_without_data(&self, namespace: &str) {
        self.cluster.kubectl(&["delete", "namespace", namespace, "--timeout=2m"]);
        self.set_up();
    }

    /// Runs the `sh` block under a heading, which must succeed.
    pub fn run(&self, heading: &str) {
        self.cluster.expect_success(&[heading], &self.try_run(heading));
    }

    fn try_run(&self, heading: &str) -> Output {
        let script = between(between(&self.text, &format!("\n## {heading}\n"), "\n## "), "```sh\n", "```");
        let coracle = coracle();
        let bin = Path::new(coracle.get_program()).parent().expect("a parent directory").to_owned();
        let path = env::join_paths([bin].into_iter().chain(env::split_paths(&path_with_tools()))).expect("join paths");

        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", script]).current_dir(self.dir.path());
        bash.envs(coracle.get_envs().filter_map(|(name, value)| Some((name, value?))));
        bash.env("PATH", path).env("HOME", self.dir.path());
        bash.env("KUBECONFIG", self.cluster.data().join("admin.kubeconfig")).output().expect("run bash")
    }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("the page has nothing between {start:?} and {end:?}")).0
}
