//! Migrations on a replicated database, and `coracle migrations`.

use std::{fs, net::SocketAddr};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{address, cli, expect_exit, get, run, serve};
use crate::{
    cluster::{Cluster, guest},
    ports::free_node_port,
};

/// Adds a row to the table `t`, and responds with the number of rows before it.
const COUNT: &str = "/sqlite/count";
const TABLES: &str = "CREATE TABLE t (x UNIQUE);\nCREATE TABLE runs (name);\nINSERT INTO runs VALUES ('tables');\n";
const SECOND: &str = "INSERT INTO runs VALUES ('second');\n";

/// A Spin application with three replicas.
struct App {
    cluster: Cluster,
    dir: TempDir,
    node_port: String,
}

impl App {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let manifest = format!(
            "spin_manifest_version = 2\napplication.name = 'app'\n[[trigger.http]]\nroute = '/...'\ncomponent = 'probe'\n\
             [component.probe]\nsource = '{}'\nsqlite_databases = ['default']\n",
            guest("probe-spin.wasm").display()
        );
        fs::write(dir.path().join("spin.toml"), manifest).unwrap();
        fs::write(dir.path().join("coracle.toml"), "name = 'app'\nreplicas = 3\nmigrations = 'migrations'\n").unwrap();
        fs::create_dir(dir.path().join("migrations")).unwrap();
        Self { cluster: Cluster::up(), dir, node_port: free_node_port().to_string() }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join("migrations").join(name), content).unwrap();
    }

    fn try_deploy(&self, code: i32) -> (String, String) {
        self.try_deploy_with(code, &[])
    }

    fn try_deploy_with(&self, code: i32, arguments: &[&str]) -> (String, String) {
        let mut command = run(&self.cluster, self.dir.path(), &["--detach", "--node-port", &self.node_port]);
        expect_exit(code, command.args(arguments))
    }

    fn deploy(&self) -> SocketAddr {
        address(&self.try_deploy(0).0)
    }

    fn coracle(&self, code: i32, arguments: &[&str]) -> (String, String) {
        expect_exit(code, cli(&self.cluster, arguments).current_dir(self.dir.path()))
    }

    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.coracle(0, &[arguments, &["-o", "json"]].concat()).0).unwrap()
    }

    fn count(&self, database: &str, table: &str) -> Value {
        let sql = format!("SELECT count(*) FROM {table}");
        self.json(&["sql", "app", "--database", database, &sql])["rows"][0][0].clone()
    }

    fn statuses(&self) -> Value {
        let list = self.json(&["migrations", "list"]);
        list["migrations"].as_array().unwrap().iter().map(|row| row["status"].clone()).collect()
    }

    /// Returns the labels of the databases beside `default`.
    fn copies(&self) -> Vec<String> {
        let (list, _) = self.coracle(0, &["sql", "list"]);
        let labels = list.split_whitespace().map(|word| word.trim_start_matches("app/"));
        labels.filter(|label| label.starts_with("default.")).map(str::to_owned).collect()
    }
}

#[test]
fn migrations_run_once_and_a_failed_or_edited_one_changes_nothing() {
    let app = App::new();
    app.write("1_tables.sql", TABLES);
    let address = app.deploy();
    assert_eq!(get(address, COUNT), "0");

    // The first file is now as PowerShell saves it.
    let windows = format!("\u{feff}{}", TABLES.trim_end().replace('\n', "\r\n"));
    app.write("1_tables.sql", Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes)));
    app.write("2_second.sql", SECOND);
    assert_eq!(app.statuses(), json!(["applied", "pending"]));
    app.deploy();
    assert_eq!(app.count("default", "runs"), 2);
    assert_eq!(app.copies(), ["default.before-migration-2"]);
    assert_eq!(get(address, COUNT), "1");

    app.write("10_bad.sql", "DELETE FROM t;\nALTER TABLE t ADD COLUMN x;");
    let (_, stderr) = app.try_deploy(1);
    assert!(stderr.contains("10_bad.sql: line 2: duplicate column name: x"), "{stderr}");
    assert_eq!(get(address, COUNT), "2");
    assert_eq!(app.json(&["migrations", "list"])["copy"]["database"], "app/default.before-migration-2");
    assert_eq!(app.count("default.before-migration-2", "t"), 1);

    app.write("10_bad.sql", "DELETE FROM t;");
    app.write("2_second.sql", "SELECT 1;");
    assert_eq!(app.statuses(), json!(["applied", "edited", "pending"]));
    let (_, stderr) = app.try_deploy(1);
    assert!(stderr.contains("2_second.sql was edited after it ran"), "{stderr}");
    assert_eq!(get(address, COUNT), "3");
}

#[test]
fn app_of_other_tools_runs_only_the_up_sections_of_its_new_migrations() {
    let app = App::new();
    app.cluster.wait_for("create", "namespace/default");
    let record = "CREATE TABLE applied (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE,
        applied_at TIMESTAMP DEFAULT CURRENT_TIMESTAMP NOT NULL);
        INSERT INTO applied (name) VALUES ('0001_tables.sql')";
    app.coracle(0, &["sql", "app", &format!("{TABLES}{record}")]);

    app.write("0001_tables.sql", TABLES);
    app.write("0002_dbmate.sql", format!("-- migrate:up\n{SECOND}-- migrate:down\nDELETE FROM runs;"));
    app.write("0002_goose.sql", format!("-- +goose Up\n{SECOND}-- +goose Down\nDROP TABLE runs;"));
    app.deploy();

    assert_eq!(app.count("default", "runs"), 3);
    assert_eq!(app.statuses(), json!(["applied", "applied", "applied"]));
}

#[test]
fn restore_rolls_back_the_app_and_keeps_the_discarded_writes() {
    let app = App::new();
    app.write("1_tables.sql", TABLES);
    let address = app.deploy();
    assert_eq!(get(address, COUNT), "0");
    assert!(app.coracle(1, &["migrations", "restore", "--yes"]).1.contains("has no copy"));

    app.write("2_second.sql", SECOND);
    app.deploy();
    assert_eq!(get(address, COUNT), "1");

    let (_, stderr) = app.coracle(1, &["migrations", "restore"]);
    assert!(stderr.contains("undoes 2_second, and discards every write") && stderr.contains("--yes"), "{stderr}");
    assert_eq!(app.count("default", "t"), 2);

    app.coracle(0, &["migrations", "restore", "--yes"]);
    assert_eq!(get(address, COUNT), "1");
    let copies = app.copies();
    assert!(matches!(&copies[..], [label] if label.starts_with("default.replaced-")), "{copies:?}");
    assert_eq!(app.count(&copies[0], "runs"), 2);

    // Neither a repetition nor new Pods change the restored database.
    assert!(app.coracle(0, &["migrations", "restore", "--yes"]).0.contains("already restored"));
    app.coracle(0, &["restart"]);
    assert_eq!(app.count("default", "runs"), 1);
    assert_eq!(get(address, COUNT), "2");

    app.deploy();
    assert_eq!(app.statuses(), json!(["applied", "applied"]));
}

#[test]
fn restore_of_a_shared_database_names_a_command_that_deletes_the_discarded_writes() {
    let app = App::new();
    let shared = ["--annotation", "coracle.dev/sqlite=cluster:orders"];
    app.write("1_tables.sql", TABLES);
    app.try_deploy_with(0, &shared);
    app.write("2_second.sql", SECOND);
    app.try_deploy_with(0, &shared);

    let (_, stderr) = app.coracle(0, &["migrations", "restore", "--yes"]);
    let command = stderr.split('`').find_map(|part| part.strip_prefix("coracle sql delete ")).expect("a hint");
    assert!(command.starts_with("cluster:orders "), "{stderr}");
    app.coracle(0, &[&["sql", "delete", "--yes"], &Vec::from_iter(command.split(' '))[..]].concat());
}

#[test]
fn record_follows_an_export_an_import_and_a_deletion() {
    let app = App::new();
    app.write("1_tables.sql", TABLES);
    app.deploy();
    app.coracle(0, &["sql", "export", "app", "first.db"]);
    app.write("2_second.sql", SECOND);
    app.deploy();

    let (_, stderr) = app.coracle(0, &["sql", "import", "app", "first.db", "--yes"]);
    assert!(stderr.contains("Applied the migrations 2_second"), "{stderr}");
    assert_eq!(app.statuses(), json!(["applied", "applied"]));
    assert_eq!(app.count("default", "runs"), 2);

    rusqlite::Connection::open(app.dir.path().join("plain.db")).unwrap().execute_batch(TABLES).unwrap();
    let (_, stderr) = app.coracle(1, &["sql", "import", "app", "plain.db", "--yes"]);
    assert!(stderr.contains("pass --migrated-to") && stderr.contains("none, 1_tables, 2_second"), "{stderr}");
    let (_, stderr) = app.coracle(0, &["sql", "import", "app", "plain.db", "--yes", "--migrated-to=1_tables"]);
    assert!(stderr.contains("Applied the migrations 2_second"), "{stderr}");
    app.coracle(0, &["sql", "import", "app", "plain.db", "--yes", "--migrated-to=2_second"]);
    assert_eq!(app.statuses(), json!(["applied", "applied"]));
    assert!(app.coracle(1, &["migrations", "restore", "--yes"]).1.contains("has no copy"));

    let (_, stderr) = app.coracle(0, &["sql", "delete", "app", "--yes"]);
    assert!(stderr.contains("`coracle restart app -n default` runs all its migrations again"), "{stderr}");
    assert_eq!(app.statuses(), json!(["pending", "pending"]));
    assert!(app.copies().is_empty());

    // The template has not changed.
    assert!(app.try_deploy(0).1.contains("Applied the migrations 1_tables, 2_second"));
    assert_eq!(app.count("default", "runs"), 2);
}

#[test]
fn migration_of_an_unhealthy_version_can_be_edited_after_a_restore() {
    let app = App::new();
    app.write("1_tables.sql", TABLES);
    app.deploy();

    app.write("2_second.sql", SECOND);
    let (_, stderr) = app.try_deploy_with(1, &["--health", "/missing"]);
    assert!(stderr.contains("keeps the changes of 2_second"), "{stderr}");

    app.write("2_second.sql", SECOND.repeat(2));
    let (_, stderr) = app.try_deploy(1);
    assert!(stderr.contains("was edited") && stderr.contains("run `coracle migrations restore app"), "{stderr}");

    app.coracle(0, &["migrations", "restore", "--yes"]);
    app.deploy();
    assert_eq!(app.count("default", "runs"), 3);

    // Deleting the app and its data names every copy.
    let (_, stderr) = app.coracle(0, &["delete", "app"]);
    assert!(stderr.contains("and its copy default.before-migration-2"), "{stderr}");
    assert!(stderr.contains("coracle sql delete app --database default.replaced-"), "{stderr}");
    let (_, stderr) = app.coracle(0, &["sql", "delete", "app", "--yes"]);
    assert!(stderr.contains("deleted its copy app/default.before-migration-2"), "{stderr}");
    assert!(stderr.contains("--database default.replaced-") && !stderr.contains("coracle restart"), "{stderr}");
    assert_eq!(app.copies().len(), 1);
}

#[test]
fn stopped_app_without_an_earlier_revision_is_restored() {
    let mut app = App::new();
    app.write("1_tables.sql", TABLES);
    app.deploy();
    app.write("2_second.sql", SECOND);
    app.deploy();
    app.coracle(0, &["delete", "app"]);
    app.node_port = free_node_port().to_string();
    app.deploy();

    assert!(app.coracle(1, &["migrations", "restore", "--yes"]).1.contains("coracle scale app 0"));
    app.coracle(0, &["scale", "app", "0"]);
    assert!(app.coracle(1, &["migrations", "restore", "--yes"]).1.contains("its next Pod applies them again"));
    assert_eq!(app.count("default", "runs"), 1);

    // A new database is not the restored one.
    app.coracle(0, &["sql", "delete", "app", "--yes"]);
    assert!(app.coracle(1, &["migrations", "restore", "--yes"]).1.contains("has no copy"));
}

#[test]
fn migrations_of_a_guest_without_sqlite_fail_its_deployment() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("1_tables.sql"), TABLES).unwrap();

    let arguments = ["--detach", "--migrations", dir.path().to_str().unwrap()];
    let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("hello-http.wasm"), &arguments));
    assert!(stderr.contains("without applying the migrations 1_tables"), "{stderr}");
    cluster.wait_for_events(&["SchemaIgnored: The SQL files in /etc/sqlite-migrations do not run"]);
}
