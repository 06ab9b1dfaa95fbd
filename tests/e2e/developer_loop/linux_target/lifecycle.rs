//! The data, the checks and the target of a deployed Linux app.

use std::{env, fs, process::Command, sync::mpsc, thread, time::Duration};

use test_support::{base_images, require_root};

use super::Project;
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{
        expect_exit, get,
        home::{Home, without_root},
        notes_api::wait_until,
    },
};

/// Counts the requests to `/visit` in a table that it does not create.
const COUNTER: &str = r#"import os, sqlite3
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        with sqlite3.connect("visits.db") as database:
            database.execute("UPDATE visits SET count = count + ?", [self.path == "/visit"])
            [count] = database.execute("SELECT count FROM visits").fetchone()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{count} {os.getuid()}".encode())

HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"#;

#[test]
fn sqlite_file_survives_deployments_and_the_target_never_changes_unasked() {
    require_root!();
    let cluster = Cluster::up();
    let project = Project::new(&[("app.py", COUNTER), ("Procfile", "web: python app.py\n")]);
    base_images::serve_python(&project.mirror);
    let seed =
        "import sqlite3; sqlite3.connect('visits.db').executescript('CREATE TABLE visits AS SELECT 40 AS count')";
    expect_exit(0, Command::new("python3").args(["-c", seed]).current_dir(project.dir()));
    expect_exit(0, Command::new("git").arg("init").current_dir(project.dir()));

    project.write("coracle.toml", &format!("build.output = {:?}", guest("hello-http.wasm")));
    project.deploy(&cluster);
    fs::remove_file(project.dir().join("coracle.toml")).expect("delete file");
    expect_exit(0, &mut project.coracle(&["init", "--target", "linux"]));
    assert!(project.read("coracle.toml").contains("-slim@sha256:"));
    let volume = "[volumes.data]\npath = '/data'\nfiles = ['visits.db']\n";
    project.write("coracle.toml", &(project.read("coracle.toml") + volume));
    let (_, stderr) = expect_exit(1, project.deploy_command(&cluster).arg("--yes"));
    assert!(stderr.contains("the local database visits.db would seed"), "{stderr}");

    expect_exit(0, Command::new("git").args(["add", "visits.db"]).current_dir(project.dir()));
    let (_, stderr) = expect_exit(1, &mut project.deploy_command(&cluster));
    assert!(stderr.contains("switches to the Linux target") && stderr.contains("--yes"), "{stderr}");

    expect_exit(0, project.deploy_command(&cluster).arg("--yes"));
    let address = project.deploy(&cluster);
    wait_until(|| get(address, "/"), |body| body == "40 65534");
    assert_eq!(get(address, "/visit"), "41 65534");

    project.edit("app.py", "send_response(200)", "send_response(500)");
    let (_, stderr) = expect_exit(1, &mut project.deploy_command(&cluster));
    assert!(stderr.contains("GET / returned 500: 41"), "{stderr}");

    project.edit("app.py", "send_response(500)", "send_response(200, 'Fine')");
    let (_, stderr) = expect_exit(0, &mut project.deploy_command(&cluster));
    assert!(!stderr.contains("another tool") && !stderr.contains("this run"), "{stderr}");
    expect_exit(0, &mut project.in_cluster(&cluster, &["task", "--", "grep", "-q", "SQLite", "/data/visits.db"]));
}

/// Is nearly always handling a request of a sequential client, and has no handler for SIGTERM.
const SLOW_SERVER: &str = r#"package main

import (
	"net/http"
	"os"
	"time"
)

func main() {
	panic(http.ListenAndServe(":"+os.Getenv("PORT"), http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		time.Sleep(100 * time.Millisecond)
		w.Write([]byte("first"))
	})))
}
"#;

#[test]
fn deployment_fails_no_request_of_a_server_that_exits_on_sigterm() {
    require_root!();
    let cluster = Cluster::up();
    let project = Project::new(&[("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", SLOW_SERVER)]);
    expect_exit(0, &mut project.coracle(&["init", "--target", "linux"]));
    let address = project.deploy(&cluster);
    wait_until(|| get(address, "/"), |body| body == "first");

    thread::scope(|scope| {
        // The requests continue until the receiver is dropped.
        let (sender, bodies) = mpsc::channel();
        let client = scope.spawn(move || while sender.send(get(address, "/")).is_ok() {});

        project.edit("main.go", "first", "second");
        project.deploy(&cluster);
        assert!(bodies.iter().any(|body| body == "second"));
        drop(bodies);
        client.join().expect("no request fails");
    });
}

/// Has no start page, unless `MODE` makes it fail.
const FLAWED_SERVER: &str = r#"package main

import (
	"net/http"
	"os"
	"time"
)

func main() {
	mode := os.Getenv("MODE")
	if mode == "crashing" {
		time.AfterFunc(4*time.Second, func() { os.Exit(7) })
	}
	if mode == "failing" {
		http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(500) })
	}
	http.HandleFunc("/mode", func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte(mode)) })
	panic(http.ListenAndServe(":"+os.Getenv("PORT"), nil))
}
"#;

#[test]
fn version_that_fails_its_check_gets_no_request_and_one_that_crashes_is_undone() {
    require_root!();
    let cluster = Cluster::up();
    let project = Project::new(&[("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", FLAWED_SERVER)]);
    expect_exit(0, &mut project.coracle(&["init", "--target", "linux"]));
    let address = project.deploy(&cluster);
    wait_until(|| get(address, "/mode"), String::is_empty);

    thread::scope(|scope| {
        let deployment = scope.spawn(|| expect_exit(1, project.deploy_command(&cluster).arg("--env=MODE=failing")).1);
        while !deployment.is_finished() {
            assert_eq!(get(address, "/mode"), "");
            thread::sleep(Duration::from_millis(20));
        }
        let stderr = deployment.join().expect("the deployment fails");
        assert!(stderr.contains("GET / returned 500") && stderr.contains("set `health`"), "{stderr}");
    });

    let mut command = project.deploy_command(&cluster);
    let (_, stderr) = expect_exit(1, command.arg("--env=MODE=crashing").env_remove("CORACLE_MIN_READY"));
    assert!(stderr.contains("error: shop exited with code 7") && stderr.contains("Restored the previous"), "{stderr}");
    assert!(!cluster.field("deployment/shop", ".spec.template").contains("crashing"));
}

/// Opens a log in a directory without files, and listens only on localhost.
const LOCAL_SERVER: &str = r#"package main

import (
	"net/http"
	"os"
)

func main() {
	if err := os.WriteFile("logs/app.log", []byte("started"), 0o600); err != nil {
		panic(err)
	}
	panic(http.ListenAndServe("127.0.0.1:3000", http.FileServer(http.Dir("logs"))))
}
"#;

#[test]
fn server_on_localhost_is_reachable_and_has_its_empty_directory() {
    require_root!();
    let cluster = Cluster::up();
    let project =
        Project::new(&[("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", LOCAL_SERVER), ("logs/.gitkeep", "")]);
    expect_exit(0, &mut project.coracle(&["init", "--target", "linux"]));

    let address = project.deploy(&cluster);
    wait_until(|| get(address, "/app.log"), |body| body == "started");
}

#[test]
fn new_app_whose_only_database_is_on_localhost_needs_consent() {
    require_root!();
    let cluster = Cluster::up();
    let database = ("database.go", "package main\n\nconst dbHost = \"localhost\"\n");
    let project = Project::new(&[
        ("go.mod", "module shop\n\ngo 1.22\n"),
        ("main.go", LOCAL_SERVER),
        ("logs/.gitkeep", ""),
        database,
    ]);
    expect_exit(0, &mut project.coracle(&["init", "--target", "linux"]));

    let (_, stderr) = expect_exit(1, &mut project.deploy_command(&cluster));
    assert!(stderr.contains("error: database.go:3 has a database on localhost"), "{stderr}");

    expect_exit(0, project.deploy_command(&cluster).arg("--yes"));
    let (_, stderr) = expect_exit(0, &mut project.deploy_command(&cluster));
    assert!(stderr.contains("warning: database.go:3 has a database on localhost"), "{stderr}");
}

#[test]
fn variable_that_is_only_in_the_env_file_stops_each_deployment() {
    require_root!();
    let cluster = Cluster::up();
    let project = Project::new(&[
        ("go.mod", "module shop\n\ngo 1.22\n"),
        ("main.go", LOCAL_SERVER),
        ("logs/.gitkeep", ""),
        ("key.go", "package main\n\nconst key, login = \"SESSION_KEY\", \"LOGIN\"\n"),
        (".env", "SESSION_KEY=real\n"),
    ]);
    expect_exit(0, &mut project.coracle(&["init", "--target", "linux"]));

    let (_, stderr) = expect_exit(1, &mut project.deploy_command(&cluster));
    assert!(stderr.contains("the app would run without SESSION_KEY"), "{stderr}");

    expect_exit(0, &mut project.in_cluster(&cluster, &["secret", "set", "--env-file", ".env"]));
    project.deploy(&cluster);

    project.write(".env", "SESSION_KEY=real\nLOGIN=required\n");
    let (_, stderr) = expect_exit(1, &mut project.deploy_command(&cluster));
    assert!(
        stderr.contains("would run without LOGIN;") && stderr.contains("add \"LOGIN\" to `build.skip`"),
        "{stderr}"
    );
}

#[test]
fn cluster_without_root_is_reported_before_the_build() {
    let home = Home::new(without_root(), env::temp_dir());
    let project = Project::new(&[("coracle.toml", "target = 'linux'\nbuild.command = 'touch built'"), ("go.mod", "")]);

    let (_, stderr) = expect_exit(1, home.command("coracle", &["deploy"]).current_dir(project.dir()));
    assert!(stderr.contains("no node of the cluster can run Linux containers"), "{stderr}");
    assert!(!project.dir().join("built").exists());
}
