//! `coracle sql`, against a real server.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::FileExt,
    path::PathBuf,
    process::{Child, ChildStdout, Command, Output, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
};

use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    cluster::{Cluster, coracle},
    http,
    poll::TIMEOUT,
    process::{assert_fails, succeeded},
};

/// A cluster, and the working and temporary directory of the commands.
struct Fixture {
    cluster: Cluster,
    dir: TempDir,
}

impl Fixture {
    fn new(cluster: Cluster) -> Self {
        cluster.wait_for("create", "namespace/default");
        Self { cluster, dir: TempDir::new().expect("create directory") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.dir.path()).expect("list directory");
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().display().to_string()).collect();
        names.sort();
        names
    }

    /// Returns `coracle sql` with the words of `arguments`.
    fn command(&self, arguments: &str) -> Command {
        let mut command = coracle();
        command.current_dir(self.dir.path()).env("TMPDIR", self.dir.path()).env_remove("KUBECONFIG");
        command.env("CORACLE_DATA_DIR", self.cluster.data()).arg("sql").args(arguments.split_whitespace());
        command
    }

    fn run(&self, arguments: &str) -> Output {
        self.command(arguments).output().expect("run command")
    }

    /// Runs SQL on the default database of `app`.
    fn sql(&self, sql: &str) -> Output {
        self.command("app").arg(sql).output().expect("run command")
    }

    /// Returns the rows of the one query in `sql`.
    fn rows(&self, sql: &str) -> Value {
        rows(&succeeded(self.command("app -o json").arg(sql).output().expect("run command")).0)
    }

    fn script(&self, script: &str) -> Output {
        let mut session = self.session();
        session.send(script);
        session.finish()
    }

    /// Runs a script that is a file, in any encoding.
    fn script_file(&self, content: impl AsRef<[u8]>) -> Output {
        fs::write(self.path("script.sql"), content).expect("write the script");
        self.command("app").stdin(File::open(self.path("script.sql")).unwrap()).output().expect("run command")
    }

    fn session(&self) -> Session {
        let mut command = self.command("app -o json");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Session { stdout: BufReader::new(child.stdout.take().unwrap()), child }
    }

    /// Creates a file with a table `t` of `rows` rows of 10 kB, after running `pragmas`.
    fn create_file(&self, name: &str, pragmas: &str, rows: u32) -> Connection {
        let file = Connection::open(self.path(name)).unwrap();
        let sql = format!(
            "{pragmas}; CREATE TABLE t AS WITH RECURSIVE ids(id) AS (VALUES (1) UNION SELECT id + 1 FROM ids LIMIT {rows})
            SELECT id, randomblob(10000) AS body FROM ids"
        );
        file.execute_batch(&sql).unwrap();
        file
    }
}

fn rows(result: &str) -> Value {
    serde_json::from_str::<Value>(result).unwrap_or_else(|error| panic!("{result:?}: {error}"))["rows"].take()
}

/// A running `coracle sql` that reads from a pipe.
struct Session {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Session {
    fn send(&mut self, text: &str) {
        self.child.stdin.as_mut().unwrap().write_all(text.as_bytes()).expect("write to the command");
    }

    fn rows(&mut self, sql: &str) -> Value {
        let mut line = String::new();
        self.send(&format!("{sql};\n"));
        self.stdout.read_line(&mut line).expect("read a result");
        rows(&line)
    }

    fn finish(mut self) -> Output {
        let mut stdout = Vec::new();
        self.child.stdin = None;
        self.stdout.read_to_end(&mut stdout).expect("read the results");
        Output { stdout, ..self.child.wait_with_output().expect("wait for the command") }
    }
}

#[test]
fn script_runs_statements_across_lines_and_has_no_effect_if_one_fails() {
    let fixture = Fixture::new(Cluster::server());
    let script = "\u{feff}.tables\r\nCREATE TABLE t (x); CREATE TABLE log (x);\r\n-- a comment;\r\n\
         CREATE TRIGGER copy AFTER INSERT ON t BEGIN\r\n  INSERT INTO log VALUES (new.x);\r\nEND;\r\n\
         BEGIN; INSERT INTO t VALUES ('a;\r\n.quit'); COMMIT;\r\n";
    let output = fixture.script(&format!("{script}BEGIN; DELETE FROM log;\r\nSELECT * FROM absent; COMMIT;\r\n"));
    assert_fails(output, "ends on line 10: no such table: absent");
    assert_eq!(succeeded(fixture.sql(".tables")).0, "");

    succeeded(fixture.script(script));
    assert_eq!(fixture.rows("SELECT * FROM log"), json!([["a;\r\n.quit"]]));
    assert_eq!(succeeded(fixture.sql(".tables")).0, "log\nt");
    assert_eq!(succeeded(fixture.sql(".schema LOG")).0, "CREATE TABLE log (x);");

    assert_fails(fixture.script("BEGIN; DELETE FROM t;"), "rolled back, because the input ended without COMMIT");
    assert_fails(fixture.script("DELETE FROM t\0 WHERE false;"), "NUL character");
    assert_fails(fixture.script("DELETE FROM t;\n.import x.csv t"), "line 2: unknown command");
    let (_, stderr) = succeeded(fixture.script("BEGIN; DELETE FROM t; ROLLBACK; VACUUM;\n.quit\nDELETE FROM t;"));
    assert!(stderr.contains("ROLLBACK has undone"), "{stderr}");
    assert_eq!(fixture.rows("SELECT count(*) FROM t"), json!([[1]]));
}

#[test]
fn statements_in_an_argument_have_no_effect_if_one_fails() {
    let fixture = Fixture::new(Cluster::server());
    succeeded(fixture.sql("CREATE TABLE t AS SELECT 1 AS x"));

    assert_fails(fixture.sql("DELETE FROM t; INSERT INTO t SELECT * FROM absent"), "nothing was changed");
    assert_eq!(fixture.rows("SELECT x FROM t"), json!([[1]]));
}

#[test]
fn export_of_d1_loads_unless_a_parent_row_is_missing() {
    let fixture = Fixture::new(Cluster::server());
    let export = |user: u32| {
        format!(
            "PRAGMA defer_foreign_keys=TRUE;
            CREATE TABLE orders (user REFERENCES users (id)); INSERT INTO orders VALUES (1);
            CREATE TABLE users (id INTEGER PRIMARY KEY, boss REFERENCES users (id));
            INSERT INTO users VALUES ({user}, 9); INSERT INTO users VALUES (9, NULL);"
        )
    };

    assert_fails(fixture.script(&export(2)), "a row of table orders refers to a missing row of users");
    assert_eq!(succeeded(fixture.sql(".tables")).0, "");
    succeeded(fixture.script(&export(1)));
    assert_eq!(fixture.rows("SELECT boss FROM orders JOIN users ON user = id"), json!([[9]]));
}

#[test]
fn scripts_written_for_sqlite3_have_the_same_effect() {
    let fixture = Fixture::new(Cluster::server());
    let schema = "\u{feff}PRAGMA temp_store = MEMORY;\r\nCREATE TABLE users (id PRIMARY KEY);\r\n\
        CREATE TABLE orders (user REFERENCES users ON DELETE CASCADE);\r\n\
        INSERT INTO users VALUES ('é'); INSERT INTO orders VALUES ('é');";
    succeeded(fixture.script_file(Vec::from_iter(schema.encode_utf16().flat_map(u16::to_le_bytes))));
    assert_fails(fixture.script_file(b"SELECT 1;\nSELECT '\xe9';"), "line 2 is not valid UTF-8");

    succeeded(fixture.script(
        "BEGIN; CREATE TABLE new (id PRIMARY KEY, mail); INSERT INTO new (id) SELECT id FROM users;
        DROP TABLE users; ALTER TABLE new RENAME TO users; COMMIT;",
    ));
    assert_eq!(fixture.rows("SELECT user, sqrt(4) FROM orders"), json!([["é", 2.0]]));
    assert_eq!(fixture.rows("DELETE FROM users; SELECT count(*) FROM orders"), json!([[0]]));

    // `.dump` writes a virtual table in this form.
    let dump = "BEGIN TRANSACTION; PRAGMA writable_schema=ON;
        INSERT INTO sqlite_schema VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts3 (s)');
        CREATE TABLE IF NOT EXISTS 'f_content'(docid INTEGER PRIMARY KEY, 'c0s');
        CREATE TABLE IF NOT EXISTS 'f_segments'(blockid INTEGER PRIMARY KEY, block BLOB);
        CREATE TABLE IF NOT EXISTS 'f_segdir'(level, idx, start_block, leaves_end_block, end_block, root);
        PRAGMA writable_schema=OFF; COMMIT;";
    succeeded(fixture.script(&format!("{dump} INSERT INTO f VALUES ('word');")));
    assert_fails(fixture.script(dump), "already exists");
    assert_fails(fixture.sql("PRAGMA writable_schema = ON"), "only inside a transaction");
    assert_eq!(fixture.rows("SELECT s FROM f WHERE s MATCH 'word'"), json!([["word"]]));

    let collation =
        "CREATE INDEX i ON t (id COLLATE nocase); CREATE TABLE other AS SELECT 7; PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(sql, 'nocase', 'own')";
    fixture.create_file("own.db", "", 1).execute_batch(collation).unwrap();
    let (_, hints) = succeeded(fixture.run("import app own.db --yes"));
    assert!(hints.contains("statements on table t can fail: no such collation sequence: own"), "{hints}");
    assert_eq!(fixture.rows("SELECT * FROM other"), json!([[7]]));
}

#[test]
fn script_is_invisible_until_it_ends_and_excludes_other_writers() {
    let fixture = Fixture::new(Cluster::server());
    succeeded(fixture.sql("CREATE TABLE t AS SELECT 1 AS x"));
    let mut first = fixture.session();
    assert_eq!(first.rows("BEGIN; UPDATE t SET x = x + 1 RETURNING x"), json!([[2]]));

    let mut second = fixture.session();
    assert_eq!(second.rows("SELECT x FROM t"), json!([[1]]));
    second.send("UPDATE t SET x = x * 10;\n");
    assert_eq!(first.rows("UPDATE t SET x = x + 1; COMMIT; SELECT true"), json!([[1]]));
    assert_eq!(fixture.rows("SELECT x FROM t"), json!([[1]]));
    succeeded(first.finish());
    assert_eq!(second.rows("SELECT x FROM t"), json!([[30]]));
    succeeded(second.finish());
}

#[test]
fn content_cannot_drive_the_terminal() {
    let fixture = Fixture::new(Cluster::server());
    let query = "SELECT 'é\x1b[2J\u{9b}\n' AS text, NULL AS n, 1.0 AS r, x'00ff' AS b, CAST(x'ff' AS TEXT) AS bad";
    let table = succeeded(fixture.sql(query)).0;
    assert_eq!(
        table,
        "text                 n      r     b         bad\né\\u{1b}[2J\\u{9b}\\n   NULL   1.0   x'00ff'   x'ff'"
    );

    let json = succeeded(fixture.script(query)).0;
    assert!(!json.contains(char::is_control), "{json:?}");
    assert_eq!(rows(&json), json!([["é\x1b[2J\u{9b}\n", null, 1.0, {"hex": "00ff"}, {"hex": "ff"}]]));

    let schema = "CREATE TABLE \"\x1b\" (\"\x1b\" NOT NULL);\n.tables\n.schema\nSELECT * FROM \"\x1b\";";
    let output = fixture.sql(&format!("{schema} INSERT INTO \"\x1b\" VALUES (NULL)"));
    assert!(!output.stdout.contains(&0x1b) && !output.stderr.contains(&0x1b), "{output:?}");
    assert_fails(output, "NOT NULL constraint failed");

    let rename = "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE t (id, ' || x'ff' || ')'";
    fixture.create_file("names.db", "", 1).execute_batch(rename).unwrap();
    succeeded(fixture.run("import app names.db --yes"));
    assert_fails(fixture.sql("SELECT * FROM t"), "whose name is not UTF-8");
}

#[test]
fn statements_that_need_other_files_are_rejected() {
    let fixture = Fixture::new(Cluster::server());
    succeeded(fixture.sql("CREATE TABLE t (x); ATTACH ':memory:' AS scratch; CREATE TABLE scratch.s (x)"));
    for statement in ["ATTACH 'other.db' AS other", "ATTACH 'other' || '.db' AS other", "VACUUM INTO 'copy.db'"] {
        assert_fails(fixture.sql(statement), "cannot access files; use `coracle sql export`");
    }
    assert_fails(fixture.sql("PRAGMA locking_mode = EXCLUSIVE"), "cannot be changed");
    assert_eq!(fixture.rows("PRAGMA journal_mode = WAL"), json!([["delete"]]));
    assert!(fixture.files().is_empty());
}

#[test]
fn databases_are_separated_by_namespace_app_and_label() {
    let fixture = Fixture::new(Cluster::server());
    fixture.cluster.kubectl(&["create", "namespace", "other"]);
    succeeded(fixture.sql("CREATE TABLE first (x)"));
    succeeded(fixture.command("-n other -d archive -- list").arg("CREATE TABLE second (x)").output().unwrap());
    assert_eq!(succeeded(fixture.run("list")).0, "APP   DATABASE   SIZE\napp   default    8.00 KiB");
    let list: Value = serde_json::from_str(&succeeded(fixture.run("-n other list -o json")).0).unwrap();
    assert_eq!(list, json!({"databases": [{"app": "list", "database": "archive", "size": 8192}]}));

    let (tables, hint) = succeeded(fixture.run("app .tables -n other"));
    let missing = "database app/default does not exist in namespace other, which has list/archive";
    assert!(tables.is_empty() && hint.contains(missing), "{tables}{hint}");
    assert_fails(fixture.run("export app out.db -n other"), missing);
    assert_fails(fixture.run("delete app --yes -n other"), missing);
    assert_fails(fixture.run("list -n absent"), "namespace \"absent\" does not exist");
    assert_fails(fixture.run("app/default .tables"), "--database LABEL");

    assert_fails(fixture.run("delete app"), "pass --yes");
    assert_eq!(succeeded(fixture.run("app .tables")), ("first".to_owned(), String::new()));
    succeeded(fixture.run("delete app --yes"));
    assert_eq!(succeeded(fixture.run("list")).0, "APP   DATABASE   SIZE");
    assert_eq!(succeeded(fixture.run("-n other -d archive -- list .tables")).0, "second");
}

#[test]
fn import_and_export_preserve_files_of_any_page_size_and_journal_mode() {
    let fixture = Fixture::new(Cluster::server());
    for (page_size, mode, count) in [(4096, "WAL", 300), (512, "DELETE", 7), (65536, "WAL", 120), (1024, "DELETE", 1)] {
        // The connection stays open, so in WAL mode the rows are only in the log.
        let pragmas =
            format!("PRAGMA page_size = {page_size}; PRAGMA journal_mode = {mode}; PRAGMA wal_autocheckpoint = 0");
        let source = fixture.create_file(&format!("{page_size}.db"), &pragmas, count);
        succeeded(fixture.run(&format!("import app {page_size}.db --yes")));
        succeeded(fixture.sql("INSERT INTO t VALUES (0, 'new')"));

        let name = format!("{page_size}-out.db");
        succeeded(fixture.run(&format!("export app {name}")));
        assert_fails(fixture.run(&format!("export app {name}")), "already exists");
        source.execute("ATTACH ? AS copy", [fixture.path(&name).to_str()]).unwrap();
        let query = |sql: &str| source.query_row(sql, [], |row| row.get::<_, u32>(0)).unwrap();
        assert_eq!(query("SELECT count(*) FROM main.t AS a NATURAL JOIN copy.t AS b"), count);
        assert_eq!(query("SELECT count(*) FROM copy.t"), count + 1);
        assert_eq!(query("SELECT integrity_check = 'ok' FROM pragma_integrity_check"), 1);
        let size = fs::metadata(fixture.path(&name)).unwrap().len();
        assert_eq!(size, u64::from(query("PRAGMA copy.page_count")) * page_size);
    }
    assert_eq!(fixture.files().len(), 8, "{:?}", fixture.files());
}

#[test]
fn open_connection_sees_the_schema_of_an_import() {
    let fixture = Fixture::new(Cluster::server());
    succeeded(fixture.sql("CREATE TABLE t AS SELECT 'old' AS x"));
    let mut session = fixture.session();
    assert_eq!(session.rows("SELECT * FROM t"), json!([["old"]]));

    // Both have the schema cookie 1.
    Connection::open(fixture.path("in.db")).unwrap().execute_batch("CREATE TABLE t AS SELECT 1 AS a, 2 AS b").unwrap();
    succeeded(fixture.run("delete app --yes"));
    succeeded(fixture.run("import app in.db"));
    assert_eq!(session.rows("SELECT * FROM t"), json!([[1, 2]]));
    succeeded(session.finish());
}

#[test]
fn guest_uses_an_imported_database() {
    let fixture = Fixture::new(Cluster::up());
    let cluster = &fixture.cluster;
    let schema = "CREATE TABLE t (x UNIQUE); INSERT INTO t VALUES ('a'), ('b')";
    Connection::open(fixture.path("in.db")).unwrap().execute_batch(schema).unwrap();
    succeeded(fixture.run("import app in.db"));

    let image = "coracle.local/probe-spin:v1";
    cluster.import("probe-spin.wasm", image);
    cluster.kubectl(&["run", "guest", "--image", image, "--port=8080", "--annotations=coracle.dev/sqlite=cluster:app"]);
    cluster.wait_for("condition=Ready", "pod/guest");
    let address = format!("{}:8080", cluster.field("pod/guest", ".status.podIP")).parse().expect("valid address");
    let add_row = || http::get(address, "/sqlite/count").expect("send request").body;

    assert_eq!(add_row().trim(), "2");
    assert_eq!(fixture.rows("SELECT x FROM t ORDER BY rowid"), json!([["a"], ["b"], [2]]));
    succeeded(fixture.run("import app in.db --yes"));
    assert_eq!(add_row().trim(), "2");
}

#[test]
fn rejected_import_leaves_the_database_unchanged() {
    let fixture = Fixture::new(Cluster::up_with(&["--sqlite-quota=1000000"]));
    succeeded(fixture.sql("CREATE TABLE kept AS SELECT 1"));
    let damage = |name, offset, bytes: &[u8]| {
        fixture.create_file(name, "", 5);
        let file = File::options().write(true).open(fixture.path(name)).unwrap();
        file.write_all_at(bytes, offset).unwrap();
        file
    };
    damage("corrupt.db", 3 * 4096, &[0xff; 4096]);
    damage("truncated.db", 0, b"").set_len(3 * 4096).unwrap();
    // The header's page count, and a sparse file of that size.
    damage("huge.db", 28, &(1_u32 << 20).to_be_bytes()).set_len(4 << 30).unwrap();
    fixture.create_file("large.db", "", 200);
    fs::write(fixture.path("dump.sql"), "CREATE TABLE t (x);\n").unwrap();
    fs::write(fixture.path("empty.db"), "").unwrap();
    let files = fixture.files();

    assert_fails(fixture.run("import app large.db"), "pass --yes to replace database app/default");
    for (file, message) in [
        ("absent.db", "No such file"),
        (".", "not a regular file"),
        ("dump.sql", "not a database"),
        ("empty.db", "the file is empty"),
        ("corrupt.db", "the database is corrupt"),
        ("truncated.db", "malformed"),
        ("huge.db", "the database has 4.00 GiB, and the limit is 2.00 GiB"),
        ("large.db", "raise --sqlite-quota"),
    ] {
        assert_fails(fixture.run(&format!("import app {file} --yes")), message);
    }
    assert_fails(fixture.sql("INSERT INTO kept VALUES (zeroblob(2000000))"), "raise --sqlite-quota");
    assert_eq!(fixture.rows("SELECT * FROM kept"), json!([[1]]));
    assert_eq!(fixture.files(), files);
}

/// Relays one connection to the cluster, until the client has sent `limit` bytes. Returns the proxy's URL, and a channel that
/// receives the connection when it stalls.
fn stalling_proxy(cluster: &Cluster, limit: u64) -> (String, Receiver<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let url = format!("https://{}", listener.local_addr().unwrap());
    let server = TcpStream::connect(cluster.url().trim_start_matches("https://")).expect("connect");
    let (sender, stalled) = mpsc::channel();

    thread::spawn(move || {
        let (client, _) = listener.accept().expect("accept");
        let [mut from, mut to] = [&server, &client].map(|stream| stream.try_clone().unwrap());
        thread::spawn(move || io::copy(&mut from, &mut to));
        assert_eq!(io::copy(&mut (&client).take(limit), &mut &server).expect("relay"), limit);
        sender.send(client).expect("the test waits");
    });
    (url, stalled)
}

#[test]
fn interrupted_import_leaves_the_old_data() {
    let fixture = Fixture::new(Cluster::server());
    let cluster = &fixture.cluster;
    succeeded(fixture.sql("CREATE TABLE t AS SELECT 'old'"));
    fixture.create_file("in.db", "", 600);

    for signal in [Signal::INT, Signal::KILL] {
        // The server has acknowledged three of the six parts when the fourth stalls.
        let (url, stalled) = stalling_proxy(cluster, 7 << 19);
        let kubeconfig = fs::read_to_string(cluster.data().join("admin.kubeconfig")).unwrap();
        fs::write(fixture.path("kubeconfig"), kubeconfig.replace(&cluster.url(), &url)).unwrap();
        let mut import = fixture.command("import app in.db --yes --kubeconfig kubeconfig");
        let mut import = import.env_remove("CORACLE_DATA_DIR").spawn().expect("start command");

        let _connection = stalled.recv_timeout(TIMEOUT).expect("the upload starts");
        assert_eq!(fixture.rows("SELECT * FROM t"), json!([["old"]]));
        kill_process(Pid::from_child(&import), signal).expect("send the signal");
        assert!(!import.wait().expect("wait for the command").success());

        assert_eq!(fixture.rows("PRAGMA user_version = 1; SELECT * FROM t"), json!([["old"]]));
        assert_eq!(fixture.files(), ["in.db", "kubeconfig"]);
    }

    succeeded(fixture.run("import app in.db --yes"));
    assert_eq!(fixture.rows("SELECT count(*), (SELECT * FROM pragma_integrity_check) FROM t"), json!([[600, "ok"]]));
}
