//! Release commands and `coracle task`.

use std::{
    fs,
    io::{Seek, Write},
    net::SocketAddr,
    path::Path,
    process::Command,
    time::Duration,
};

use serde_json::Value;
use test_support::{Pty, require_root};

use super::{
    Process, address, cli, deploy,
    engines::first_deployment,
    expect_exit, get,
    projects::{build_caches, copy},
    traffic::Traffic,
};
use crate::{
    cluster::{Cluster, guest, root},
    linux,
    ports::free_node_port,
    process::{assert_fails, output_with, succeeded},
};

const PASSWORD: &str = "correct-horse-battery";
/// The old version's inserts need a default in the database. SQLite adds such a column by rebuilding the table.
const NEW_FIELD: &str = "models.IntegerField(db_default=7)";

/// The steps share one cluster, because building and compiling the engine takes most of the time.
#[test]
fn django_tutorial_fails_no_request_and_loses_no_row() {
    let cluster = Cluster::up();
    let project = tempfile::tempdir().expect("create directory");
    let project = project.path();
    copy(&root().join("tests/e2e/developer_loop/fixtures/django"), project);
    let node_port = free_node_port().to_string();
    let deploy = |code| {
        let mut command = cli(&cluster, &["deploy", "--name", "shop", "--node-port", &node_port]);
        expect_exit(code, command.current_dir(project).envs(build_caches()))
    };

    let (url, stderr) = first_deployment(project, cluster.data(), || deploy(0));
    let address = address(&url);
    assert!(stderr.contains("Applying polls.0001_initial... OK"), "{stderr}");
    assert!(questions(address).is_empty());
    superuser_is_created_without_showing_the_password(&cluster);

    let traffic = Traffic::start(address, "/questions", Duration::from_millis(50));
    traffic.wait_for_progress();
    add_field(project, "votes");
    add_migration(project, "0002_votes", "0001_initial", &format!("AddField('question', 'votes', {NEW_FIELD})"));
    let (_, stderr) = deploy(0);
    assert!(stderr.contains("Applying polls.0002_votes... OK"), "{stderr}");

    traffic.wait_for_progress();
    add_field(project, "missing");
    add_migration(project, "0003_bad", "0002_votes", "RunSQL(['DELETE FROM polls_question', 'SELECT nonsense'])");
    let (_, stderr) = deploy(1);
    assert!(stderr.contains("no such column: nonsense") && stderr.contains("exited with code 1"), "{stderr}");

    traffic.wait_for_progress();
    let mut acknowledged = traffic.stop();
    let rows = questions(address);
    let mut stored = Vec::from_iter(rows.iter().map(|row| row["text"].as_str().expect("a string")));
    acknowledged.sort();
    stored.sort_unstable();
    assert_eq!(stored, acknowledged);
    assert!(rows.iter().all(|row| row["votes"] == 7), "{rows:?}");

    assert_eq!(expect_exit(0, &mut task(&cluster, &["python", "-c", "print('x' * 4_999_999)"])).0.len(), 5_000_000);
    let script = "import sys; print(input()); print('aside', end='', file=sys.stderr); sys.exit(3)";
    assert_streams_are_relayed(&cluster, &["python", "-c", script]);
    assert_interruption_deletes_the_job(&cluster, &["python", "-c", "import time; print('started'); time.sleep(600)"]);
}

fn superuser_is_created_without_showing_the_password(cluster: &Cluster) {
    let terminal = Pty::open();
    let mut process = spawn_on(&terminal, task(cluster, &["python", "manage.py", "createsuperuser"]));
    let mut screen = String::new();
    for (prompt, reply) in
        [("Username", "ada"), ("Email address: ", ""), ("Password: ", PASSWORD), ("again): ", PASSWORD)]
    {
        screen += &terminal.read_until(prompt);
        terminal.write_line(reply);
    }
    screen += &terminal.read_until("Superuser created successfully.");

    assert!(process.wait().expect("wait for the task").success());
    assert!(screen.contains("ada\r\n") && !screen.contains(PASSWORD) && !screen.contains('\x1b'), "{screen:?}");
    let check = format!("print(User.objects.get(username='ada', is_superuser=True).check_password('{PASSWORD}'))");
    let (stdout, _) = expect_exit(0, &mut task(cluster, &["python", "manage.py", "shell", "-c", &check]));
    assert!(stdout.ends_with("True\n"), "{stdout}");
}

#[test]
fn linux_release_command_runs_once_per_version_and_its_failure_replaces_nothing() {
    require_root!();
    let app = LinuxApp::new();
    let migrate = "sh -c 'echo migrating $VERSION; test $VERSION != bad'";
    let deploy = |code, version| expect_exit(code, &mut app.deploy(version, &["--release-command", migrate]));

    let (url, stderr) = deploy(0, "1");
    assert!(stderr.contains("migrating 1\n"), "{stderr}");
    let (_, stderr) = deploy(0, "1");
    assert!(!stderr.contains("migrating"), "{stderr}");

    let (_, stderr) = deploy(1, "bad");
    assert!(
        stderr.contains("migrating bad\n") && stderr.contains("release command of shop exited with code 1"),
        "{stderr}"
    );
    assert_eq!(get(address(&url), "/"), "1\n");

    let (_, stderr) = deploy(0, "2");
    assert!(stderr.contains("migrating 2\n"), "{stderr}");
    assert_eq!(get(address(&url), "/"), "2\n");
}

#[test]
fn release_command_runs_before_any_pod_gets_another_database() {
    require_root!();
    let app = LinuxApp::new();
    let migrate = "sh -c 'echo migrating $DATABASE_URL.; test $DATABASE_URL. != bad.'";
    let deploy = || expect_exit(0, &mut app.deploy("1", &["--release-command", migrate])).1;
    let set = |value: &str, flags: &[&str]| {
        output_with(cli(&app.cluster, &["secret", "set", "DATABASE_URL", "--app", "shop"]).args(flags), value)
    };
    succeeded(set("first", &[]));
    assert!(deploy().contains("migrating first."));

    assert!(succeeded(set("second", &[])).1.contains("migrating second."));
    assert!(!deploy().contains("migrating"));

    let templates = || app.cluster.kubectl(&["get", "replicasets", "-o", "name"]);
    let before = templates();
    assert_fails(set("bad", &[]), "Restored the previous secrets");
    assert_eq!(templates(), before);

    // The next deployment notices a change that the release command has not seen.
    assert!(deploy().contains("migrating second."));
    assert!(!succeeded(set("third", &["--skip-release-command"])).1.contains("migrating"));
    assert!(deploy().contains("migrating third."));
}

#[test]
fn linux_task_has_the_streams_and_the_terminal_of_its_client() {
    require_root!();
    let app = LinuxApp::new();
    let cluster = &app.cluster;
    expect_exit(0, &mut app.deploy("1", &[]));

    // This exits before the client can attach.
    assert_eq!(expect_exit(0, &mut task(cluster, &["sh", "-c", "printf $VERSION"])).0, "1");
    assert_eq!(expect_exit(0, &mut task(cluster, &["head", "-c", "5000000", "/dev/zero"])).0.len(), 5_000_000);
    assert_streams_are_relayed(cluster, &["sh", "-c", "cat; printf aside >&2; exit 3"]);
    assert_interruption_deletes_the_job(cluster, &["sh", "-c", "trap exit TERM; echo started; sleep 600 & wait"]);

    let terminal = Pty::open();
    let mut process =
        spawn_on(&terminal, task(cluster, &["sh", "-c", "test -t 0 && read -p 'Code: ' code; exit $code"]));
    terminal.read_until("Code: ");
    terminal.write_line("4");
    assert_eq!(process.wait().expect("wait for the task").code(), Some(4));
}

#[test]
fn component_without_a_command_rejects_a_task() {
    let cluster = Cluster::up();
    deploy(&cluster, &guest("hello-http.wasm"), &["--name", "shop"]);

    let (_, stderr) = expect_exit(1, &mut task(&cluster, &["migrate"]));

    assert!(stderr.contains("cannot run a task, because it does not export wasi:cli/run"), "{stderr}");
    assert_eq!(task_jobs(&cluster), "");
}

/// The app `shop`, which serves its variable `VERSION`.
struct LinuxApp {
    cluster: Cluster,
    image: String,
    node_port: String,
}

impl LinuxApp {
    fn new() -> Self {
        let (cluster, image) = linux::cluster();
        Self { cluster, image, node_port: free_node_port().to_string() }
    }

    fn deploy(&self, version: &str, arguments: &[&str]) -> Command {
        let server = "trap exit TERM; mkdir /www; echo $VERSION >/www/index.html; httpd -f -p 8080 -h /www & wait";
        let mut command =
            cli(&self.cluster, &["deploy", &self.image, "--name", "shop", "--node-port", &self.node_port]);
        command.args(["--env", &format!("VERSION={version}")]).args(arguments).args(["--", "sh", "-c", server]);
        command
    }
}

/// `command` copies a line from stdin to stdout, writes `aside` to stderr, and exits with 3.
fn assert_streams_are_relayed(cluster: &Cluster, command: &[&str]) {
    let mut input = tempfile::tempfile().expect("create file");
    input.write_all(b"a line\n").and_then(|()| input.rewind()).expect("write file");

    let (stdout, stderr) = expect_exit(3, task(cluster, command).stdin(input));

    assert_eq!(stdout, "a line\n");
    assert_eq!(stderr.matches("aside").count(), 1, "{stderr}");
    assert_eq!(task_jobs(cluster), "");
}

/// `command` prints `started`, and then waits.
fn assert_interruption_deletes_the_job(cluster: &Cluster, command: &[&str]) {
    let process = Process::spawn(task(cluster, command));
    process.wait_for("started");
    assert_ne!(task_jobs(cluster), "");

    assert_eq!(process.interrupt(), Some(130));
    assert_eq!(task_jobs(cluster), "");
}

fn task(cluster: &Cluster, command: &[&str]) -> Command {
    cli(cluster, &[&["task", "shop", "--"], command].concat())
}

fn spawn_on(terminal: &Pty, mut command: Command) -> test_support::Process {
    test_support::Process::spawn(command.stdin(terminal.stdio()).stdout(terminal.stdio()).stderr(terminal.stdio()))
}

fn task_jobs(cluster: &Cluster) -> String {
    cluster.kubectl(&["get", "jobs", "-o", "name"]).lines().filter(|name| name.contains("-task-")).collect()
}

fn questions(address: SocketAddr) -> Vec<Value> {
    serde_json::from_str(&get(address, "/questions")).expect("a JSON array")
}

fn add_field(project: &Path, name: &str) {
    let mut models = fs::File::options().append(true).open(project.join("polls/models.py")).expect("open file");
    writeln!(models, "    {name} = {NEW_FIELD}").expect("write file");
}

fn add_migration(project: &Path, name: &str, previous: &str, operation: &str) {
    let source = format!(
        "from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [('polls', '{previous}')]
    operations = [migrations.{operation}]
"
    );
    fs::write(project.join(format!("polls/migrations/{name}.py")), source).expect("write file");
}
