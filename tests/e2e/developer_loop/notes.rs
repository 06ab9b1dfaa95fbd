//! One test for the app that `wasm-examples/testing/notes/README.md` describes, in each of its four languages.

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Stdio},
};

use serde_json::json;
use test_support::{MqttBroker, require_root};

use super::{
    address, cache_dir,
    engines::first_deployment,
    enter_own_lan, expect_exit, get,
    home::{Home, without_root},
    notes_api::{
        TOKEN, assets_and_outgoing_call_work, create, events_are_streamed, notes,
        notes_are_authorized_validated_and_stored, parse, wait_until,
    },
    projects::{build, copy},
};
use crate::{cluster::root, http, ports::free_port};

/// The message of the exception that `/api/crash` throws.
const CRASH: &str = "requested by the client";

struct Language {
    /// The directory in `wasm-examples/testing`.
    project: &'static str,
    source: &'static str,
    /// The text between a file's name and a line number in a stack trace.
    line_separator: &'static str,
    /// Whether the first build needs a package registry.
    fetches_packages: bool,
}

const JAVASCRIPT: Language =
    Language { project: "notes-js", source: "src/index.ts", line_separator: ":", fetches_packages: true };
const PYTHON: Language =
    Language { project: "notes-python", source: "app.py", line_separator: "\", line ", fetches_packages: true };
const GO: Language = Language { project: "notes-go", source: "main.go", line_separator: ":", fetches_packages: false };
const RUST: Language =
    Language { project: "notes-rust", source: "src/lib.rs", line_separator: ":", fetches_packages: false };

#[derive(Clone, Copy, PartialEq)]
enum User {
    Root,
    Ordinary,
}

#[test]
fn javascript_app_works_without_root() {
    exercise(&JAVASCRIPT, User::Ordinary);
}

#[test]
fn python_app_works_without_root() {
    exercise(&PYTHON, User::Ordinary);
}

#[test]
fn go_app_works_without_root() {
    exercise(&GO, User::Ordinary);
}

#[test]
fn rust_app_works_without_root() {
    exercise(&RUST, User::Ordinary);
}

#[test]
fn javascript_app_works_as_root() {
    require_root!();
    exercise(&JAVASCRIPT, User::Root);
}

#[test]
fn python_app_works_as_root() {
    require_root!();
    exercise(&PYTHON, User::Root);
}

#[test]
fn go_app_works_as_root() {
    require_root!();
    exercise(&GO, User::Root);
}

#[test]
fn rust_app_works_as_root() {
    require_root!();
    exercise(&RUST, User::Root);
}

/// The steps share one cluster, because compiling an engine takes most of the time.
fn exercise(language: &'static Language, user: User) {
    let (target_dir, _lock) = cache_dir(language.project);
    let app = App::new(language, user, target_dir);
    expect_exit(0, &mut app.home.bash(&["-c", &format!("echo {TOKEN} | coracle secret set TOKEN --app notes")]));
    let address = first_deployment(&app.project, &app.home.data_dir(), || app.deploy());

    assets_and_outgoing_call_work(address);
    notes_are_authorized_validated_and_stored(address);
    events_are_streamed(address);
    exception_is_logged_with_its_line(&app, address);
    message_is_stored_or_becomes_a_dead_letter(&app, address);
    tick_has_its_scheduled_time(&app);

    let address = edit_keeps_the_rows_and_the_secret(&app, address);
    version_that_fails_to_load_replaces_nothing(&app, address);
    if language.project != RUST.project {
        task_stores_a_note_and_has_an_exit_code(&app, address);
    }
    // Without root, each command has a user namespace of its own.
    app.output(&["down"]);
}

fn exception_is_logged_with_its_line(app: &App, address: SocketAddr) {
    assert_eq!(http::get(address, "/api/crash").expect("get response").code, 500);
    assert_eq!(get(address, "/api/version"), "first");

    let Language { source, line_separator, .. } = app.language;
    let line = 1 + app.read(source).lines().position(|line| line.contains(CRASH)).expect("the line that throws");
    let location = format!("{source}{line_separator}{line}");
    wait_until(|| app.output(&["logs"]), |log| log.contains(CRASH) && log.contains(&location));
}

fn message_is_stored_or_becomes_a_dead_letter(app: &App, address: SocketAddr) {
    // An app that also serves HTTP can be ready before it has subscribed.
    let condition = r#"jsonpath={.items[*].status.conditions[?(@.type=="coracle.dev/BrokersConnected")].status}"#;
    let arguments = ["--kubeconfig", ".local/share/coracle/admin.kubeconfig", "get", "pods", "-o", condition];
    wait_until(|| expect_exit(0, &mut app.home.command("kubectl", &arguments)).0, |status| status == "True");

    app.broker.publish("notes/invalid", "{\"text\": \"\"}\n");
    app.broker.publish("notes/valid", "{\"text\": \"from a message\"}\n");
    wait_until(|| notes(address), |notes| notes[2] == json!({"id": 3, "text": "from a message"}));

    let letters = || parse(&app.output(&["dead-letters", "list", "-o", "json"]));
    wait_until(letters, |letters| letters[0]["topic"] == "notes/invalid" && letters[1].is_null());
}

fn tick_has_its_scheduled_time(app: &App) {
    let sql = "SELECT scheduled % 10, abs(unixepoch() - scheduled) < 3600 FROM ticks LIMIT 1";
    wait_until(|| parse(&app.output(&["sql", "notes", sql, "-o", "json"])), |result| result["rows"] == json!([[0, 1]]));
}

fn edit_keeps_the_rows_and_the_secret(app: &App, old_address: SocketAddr) -> SocketAddr {
    let before = notes(old_address);
    app.edit(app.language.source, "\"first\"", "\"second\"");
    let address = app.deploy();

    // The node's proxy may not have left the old Pod yet.
    wait_until(|| get(address, "/api/version"), |version| version == "second");
    assert_eq!(notes(address), before);
    assert_eq!(create(address, "after an edit")["id"], 4);
    address
}

/// The app's top-level code throws without the variable. Unlike an edit of the source, this needs no compilation.
fn version_that_fails_to_load_replaces_nothing(app: &App, address: SocketAddr) {
    app.edit("coracle.toml", "QUOTE_URL", "MISSPELT");
    let (_, stderr) = expect_exit(1, &mut app.deploy_command());
    // An earlier warning also names the variable.
    let (_, rollout) = stderr.split_once("Starting ").unwrap_or_default();
    assert!(rollout.contains("QUOTE_URL"), "the cause is missing from:\n{stderr}");

    assets_and_outgoing_call_work(address);
    assert_eq!(create(address, "after a failure")["id"], 5);
}

/// Only the Python app uses the command's first word.
fn task_stores_a_note_and_has_an_exit_code(app: &App, address: SocketAddr) {
    expect_exit(3, &mut app.coracle(&["task", "--", "add.py", ""]));
    app.output(&["task", "--", "add.py", "from a task"]);

    assert_eq!(notes(address)[5], json!({"id": 6, "text": "from a task"}));
}

/// A copy of the project in the home directory of a user, and its broker.
struct App {
    language: &'static Language,
    home: Home<'static>,
    project: PathBuf,
    broker: MqttBroker,
    /// The broker's address for guests.
    broker_url: String,
}

impl App {
    fn new(language: &'static Language, user: User, target_dir: PathBuf) -> Self {
        let mut home = Home::new(if user == User::Root { &[] } else { without_root() }, target_dir);
        for name in ["notes", language.project] {
            copy(&root().join("wasm-examples/testing").join(name), &home.path().join(name));
        }

        // Later builds have neither the real home directory's settings for registries nor, as root, a network.
        let project = home.path().join(language.project);
        if language.fetches_packages {
            build(&project);
        }

        let broker_ip = if user == User::Root {
            home.use_default_network();
            enter_own_lan().to_owned()
        } else {
            home.spare_ip()
        };
        let port = free_port();
        let broker = MqttBroker::start_with_listener(&format!("listener {port} {broker_ip}"));
        Self { language, home, project, broker, broker_url: format!("mqtt://app:secret@{broker_ip}:{port}") }
    }

    fn coracle(&self, arguments: &[&str]) -> Command {
        let mut command = self.home.command("coracle", arguments);
        command.current_dir(&self.project).stdin(Stdio::null());
        command
    }

    fn output(&self, arguments: &[&str]) -> String {
        expect_exit(0, &mut self.coracle(arguments)).0
    }

    fn deploy_command(&self) -> Command {
        self.coracle(&["deploy", "--variable", &format!("broker={}", self.broker_url)])
    }

    fn deploy(&self) -> SocketAddr {
        address(&expect_exit(0, &mut self.deploy_command()).0)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.project.join(file)).expect("read file")
    }

    fn edit(&self, file: &str, from: &str, to: &str) {
        let text = self.read(file);
        assert!(text.contains(from), "{file} lacks {from}");
        fs::write(self.project.join(file), text.replace(from, to)).expect("write file");
    }
}
