//! The files that an app writes outside its volumes.

use std::{fs, net::SocketAddr};

use test_support::require_root;

use super::Project;
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{expect_exit, get},
    http,
};

/// `/write/TEXT/PATH` saves a file by a rename, `/open/_/PATH` opens one for writing, and `/read/_/PATH` returns one. With arguments, it
/// appends the first to the file in the second, and exits.
const SERVER: &str = r#"package main

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
)

func main() {
	if len(os.Args) == 3 {
		old, _ := os.ReadFile(os.Args[2])
		if err := os.WriteFile(os.Args[2], append(old, os.Args[1]...), 0o600); err != nil {
			panic(err)
		}
		return
	}
	panic(http.ListenAndServe(":"+os.Getenv("PORT"), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		parts := append(strings.SplitN(r.URL.Path, "/", 4), "", "")
		path := "/" + parts[3]
		switch parts[1] {
		case "write":
			os.MkdirAll(filepath.Dir(path), 0o700)
			os.WriteFile(path+".new", []byte(parts[2]), 0o600)
			os.Rename(path+".new", path)
		case "open":
			file, _ := os.OpenFile(path, os.O_RDWR, 0)
			file.Close()
		case "exit":
			os.Exit(1)
		}
		content, _ := os.ReadFile(path)
		w.Write(content)
	})))
}
"#;

fn go_project(settings: &str, files: &[(&str, &str)]) -> Project {
    let project = Project::new(&[&[("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", SERVER)], files].concat());
    project.write("coracle.toml", &format!("target = 'linux'\n{settings}"));
    project
}

fn write(address: SocketAddr, path: &str, text: &str) {
    assert_eq!(get(address, &format!("/write/{text}{path}")), text);
}

fn read(address: SocketAddr, path: &str) -> String {
    get(address, &format!("/read/_{path}"))
}

fn pod_name(cluster: &Cluster) -> String {
    cluster.get(&["pods", "--selector=pod-template-hash"])["items"][0]["metadata"]["name"]
        .as_str()
        .expect("a Pod")
        .to_owned()
}

/// Waits until a container other than the current one is ready after `replace`, and its Service responds.
fn replace_container(cluster: &Cluster, address: SocketAddr, replace: impl FnOnce()) {
    let ready_containers = || {
        let pods = cluster.get(&["pods", "--selector=pod-template-hash"]);
        let containers =
            pods["items"].as_array().into_iter().flatten().map(|pod| &pod["status"]["containerStatuses"][0]);
        Vec::from_iter(containers.map(|container| (container["containerID"].clone(), container["ready"] == true)))
    };
    let (before, _) = ready_containers().remove(0);

    replace();
    cluster.poll(|| match &ready_containers()[..] {
        [(id, true)] if *id != before => http::get(address, "/").map(drop).map_err(|error| error.to_string()),
        containers => Err(format!("{containers:?}")),
    });
}

#[test]
fn written_file_stops_every_change_until_it_is_kept() {
    require_root!();
    let cluster = Cluster::up();
    let project = go_project("temporary = ['thumbnails']", &[("index.db", "first")]);
    let run = |code, arguments: &[&str]| expect_exit(code, &mut project.in_cluster(&cluster, arguments));
    let address = project.deploy(&cluster);

    for path in ["/tmp/session", "/app/thumbnails/cat", "/app/server.log", "/app/.cache/page"] {
        write(address, path, "disposable");
    }
    assert_eq!(get(address, "/open/_/app/index.db"), "first");
    assert_eq!(run(0, &["files", "list"]).0, "");

    write(address, "/app/uploads/cat", "pixels");
    replace_container(&cluster, address, || assert!(http::get(address, "/exit").is_err()));
    assert_eq!([read(address, "/app/uploads/cat"), read(address, "/tmp/session")], ["pixels", ""]);
    replace_container(&cluster, address, || drop(cluster.kubectl(&["delete", "pod", &pod_name(&cluster)])));
    assert_eq!(read(address, "/app/uploads/cat"), "pixels");
    assert!(run(0, &["status"]).0.contains("/app/uploads/cat"));

    project.write("index.db", "second");
    project.write("secrets.env", "TOKEN=1");
    let deploy = ["deploy", "--yes", "--node-port", &project.node_port];
    for command in [&deploy[..], &["restart"], &["secret", "set", "--env-file", "secrets.env"]] {
        let (_, stderr) = run(1, command);
        assert!(stderr.contains(": /app/uploads/cat\n") && stderr.contains("coracle files keep shop"), "{stderr}");
    }

    run(0, &["files", "keep"]);
    assert!(project.read("coracle.toml").contains("[volumes.files]"));
    run(0, &deploy);
    assert_eq!([read(address, "/app/uploads/cat"), read(address, "/app/index.db")], ["pixels", "second"]);

    write(address, "/app/settings.json", "dark");
    run(0, &["rollback", "--to", "1"]);
    let paths = ["/app/uploads/cat", "/app/settings.json", "/app/index.db"];
    assert_eq!(paths.map(|path| read(address, path)), ["pixels", "dark", "first"]);
}

#[test]
fn release_command_and_tasks_use_the_files_of_the_app() {
    require_root!();
    let cluster = Cluster::up();
    let project = go_project("release_command = 'app m /app/db'\nvolumes.files.path = '/'", &[]);
    let address = project.deploy(&cluster);
    assert_eq!(read(address, "/app/db"), "m");

    expect_exit(0, &mut project.in_cluster(&cluster, &["task", "--", "app", "t", "/app/db"]));
    assert_eq!(read(address, "/app/db"), "mt");

    project.write("page.html", "edited");
    project.deploy(&cluster);
    assert_eq!(read(address, "/app/db"), "mtm");
}

#[test]
fn volumes_start_with_the_files_of_the_project_and_links_neither_collide_nor_break() {
    require_root!();
    let cluster = Cluster::up();
    let volumes =
        "volumes.media.path = '/app/media'\nvolumes.data = { path = '/data', files = ['users/db', 'orders/db'] }";
    let project = go_project(volumes, &[("media/icons/logo", "logo"), ("users/db", "admin")]);
    let address = project.deploy(&cluster);

    assert_eq!(
        ["/app/media/icons/logo", "/app/users/db", "/app/orders/db"].map(|path| read(address, path)),
        ["logo", "admin", ""]
    );
    write(address, "/app/media/icons/cat", "pixels");
    write(address, "/app/orders/db", "tea");

    project.write("page.html", "edited");
    project.deploy(&cluster);
    assert_eq!(
        ["/app/media/icons/cat", "/app/users/db", "/app/orders/db"].map(|path| read(address, path)),
        ["pixels", "admin", "tea"]
    );
}

#[test]
fn files_of_a_wasm_app_outlive_it_until_they_are_dropped_or_their_namespace_is_deleted() {
    let cluster = Cluster::up();
    let project = Project::new(&[(
        "coracle.toml",
        &format!("namespace = 'team'\nbuild.output = {:?}", guest("probe-writes.wasm")),
    )]);
    let run = |code, arguments: &[&str]| expect_exit(code, &mut project.in_cluster(&cluster, arguments));
    let has_files = || {
        let namespaces = fs::read_dir(cluster.data().join("agent/volumes/written-files"));
        namespaces.expect("read directory").count() > 0
    };

    let address = project.deploy(&cluster);
    get(address, "/write/write-1/files/notes/a");
    cluster.kubectl(&["exec", "-n", "team", "deployment/shop", "--", "ls", "/dev/null", "/etc/hosts", "/notes/a"]);
    run(1, &["files", "drop"]);
    assert!(run(1, &["restart"]).1.contains("/notes/a"));
    run(0, &["files", "drop", "--yes"]);
    run(0, &["restart"]);
    assert_eq!(get(address, "/dump"), "");

    get(address, "/write/write-2/files/notes/b");
    run(0, &["delete", "--yes"]);
    run(0, &["files", "keep"]);
    project.deploy(&cluster);
    assert_eq!(get(address, "/dump"), "files/notes/b=write-2");

    assert!(has_files());
    cluster.kubectl(&["delete", "namespace", "team"]);
    cluster.poll(|| if has_files() { Err("the node has the namespace's files".to_owned()) } else { Ok(()) });
}

#[test]
fn node_that_does_not_report_the_files_of_its_pod_stops_a_restart() {
    let mut cluster = Cluster::split();
    let project = Project::new(&[("coracle.toml", &format!("build.output = {:?}", guest("probe-writes.wasm")))]);
    project.deploy(&cluster);
    cluster.kill_agent();

    let (_, stderr) = expect_exit(1, &mut project.in_cluster(&cluster, &["restart"]));

    assert!(stderr.contains("failed to check the files of shop"), "{stderr}");
}
