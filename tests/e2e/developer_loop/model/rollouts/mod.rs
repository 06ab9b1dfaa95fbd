//! The model of rollouts: flawed, interrupted and concurrent deployments of a project with migrations, and changes by other tools.

mod app;
mod project;

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Output, Stdio},
    thread,
    time::Duration,
};

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use rustix::process::Signal;
use tempfile::TempDir;

use self::{
    app::App,
    project::{Flaw, Version, table},
};
use super::repository::Repository;
use crate::{
    cluster::Cluster,
    developer_loop::{address, cli, expect_exit, get},
    http,
    process::{output_with, signal, succeeded, try_run},
};

/// About twice the time of a deployment.
const INTERRUPTION_MILLIS_MAX: u64 = 800;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Deploy,
    DeployFlawed(Flaw),
    Interrupt(Option<Flaw>),
    DeployTwice,
    SetSecret,
    Restart,
    Scale,
    Rollback,
    SaveSnapshot,
    Restore,
    KubectlApply,
    KubectlSetEnv,
    KubectlUndo,
    Delete,
}

/// Each step with its weight. Slow ones are rare.
const STEPS: [(Step, u32); 19] = [
    (Step::Deploy, 20),
    (Step::DeployFlawed(Flaw::Migration), 4),
    (Step::DeployFlawed(Flaw::Unschedulable), 4),
    (Step::DeployFlawed(Flaw::ReleaseCommand), 2),
    (Step::DeployFlawed(Flaw::HealthCheck), 1),
    (Step::Interrupt(None), 5),
    (Step::Interrupt(Some(Flaw::Migration)), 2),
    (Step::Interrupt(Some(Flaw::Unschedulable)), 2),
    (Step::DeployTwice, 6),
    (Step::SetSecret, 8),
    (Step::Restart, 4),
    (Step::Scale, 4),
    (Step::Rollback, 10),
    (Step::SaveSnapshot, 4),
    (Step::Restore, 6),
    (Step::KubectlApply, 4),
    (Step::KubectlSetEnv, 3),
    (Step::KubectlUndo, 5),
    (Step::Delete, 2),
];

/// The project and the model.
pub struct Rollouts {
    random: StdRng,
    repository: Repository,
    apps: [App; 2],
    /// The project's migrations. Those of simultaneous deployments are merged afterwards.
    migrations: BTreeSet<u32>,
    /// The last number of a version, migration or secret.
    counter: u32,
    /// Holds the snapshot and manifests.
    files: TempDir,
}

impl Rollouts {
    pub fn new(random: StdRng) -> Self {
        Self {
            random,
            repository: Repository::new("shop"),
            apps: [App::new("shop", &[]), App::new("shop-staging", &["--environment", "staging"])],
            migrations: BTreeSet::new(),
            counter: 0,
            files: tempfile::tempdir().expect("create directory"),
        }
    }

    /// Draws an app, and a step that is possible for it.
    pub fn choose(&mut self) -> (&'static str, Step) {
        let index = usize::from(self.random.random_ratio(1, 5));
        let app = &self.apps[index];
        let weight = |&(step, weight): &(Step, u32)| {
            let is_possible = match step {
                Step::Deploy | Step::DeployFlawed(_) | Step::DeployTwice => true,
                // It needs the image of an earlier deployment.
                Step::KubectlApply => app.address.is_some() && !app.is_broken,
                Step::SetSecret => !app.is_broken,
                Step::Restore => app.is_up() && app.saved_rows.is_some(),
                _ => app.is_up(),
            };
            if is_possible { weight } else { 0 }
        };
        (app.name, STEPS.choose_weighted(&mut self.random, weight).expect("a possible step").0)
    }

    pub fn perform(&mut self, cluster: &Cluster, name: &str, step: Step) {
        let index = self.apps.iter().position(|app| app.name == name).expect("a known app");
        match step {
            Step::Deploy => self.deploy(cluster, index),
            Step::DeployFlawed(flaw) => self.deploy_flawed(cluster, index, flaw),
            Step::Interrupt(flaw) => self.interrupt(cluster, index, flaw),
            Step::DeployTwice => self.deploy_twice(cluster, index),
            Step::SetSecret => self.set_secret(cluster, index),
            Step::Restart => self.update(cluster, index, &["restart", name]),
            Step::Scale => {
                let replicas = self.random.random_range(1..=3).to_string();
                self.update(cluster, index, &["scale", name, &replicas]);
            }
            Step::Rollback => self.roll_back(cluster, index),
            Step::SaveSnapshot => self.save_snapshot(cluster),
            Step::Restore => self.restore(cluster, index),
            Step::KubectlApply => self.apply_manifests(cluster, index),
            Step::KubectlSetEnv => self.change_with_kubectl(cluster, index, &["set", "env"], &["FOREIGN=1"]),
            Step::KubectlUndo => self.change_with_kubectl(cluster, index, &["rollout", "undo"], &[]),
            Step::Delete => self.delete(cluster, index),
        }
    }

    pub fn wait_for_urls(&self) {
        for app in self.apps.iter().filter(|app| app.is_up()) {
            http::get_until_ok(app.address(), "/sqlite/dump");
        }
    }

    pub fn check(&mut self) {
        self.apps.iter_mut().filter(|app| app.is_up()).for_each(App::check);
    }

    fn new_version(&mut self, flaw: Option<Flaw>) -> Version {
        self.counter += 1;
        let mut migrations = self.migrations.clone();
        if flaw.is_none() && self.random.random_ratio(1, 2) {
            migrations.insert(self.counter);
        }
        let has_option = self.random.random();
        Version { number: self.counter, has_option, replicas: self.random.random_range(1..=2), migrations, flaw }
    }

    /// Returns `coracle deploy`, and the checkout that it runs in.
    fn deployment(&self, cluster: &Cluster, index: usize, version: &Version) -> (Command, TempDir) {
        let dir = version.check_out(&self.repository, self.apps.each_ref().map(|app| app.node_port));
        let mut command = cli(cluster, &["deploy", "--timeout", "60"]);
        command.args(self.apps[index].flags).current_dir(dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
        (command, dir)
    }

    fn deploy(&mut self, cluster: &Cluster, index: usize) {
        let version = self.new_version(None);
        let (mut command, _dir) = self.deployment(cluster, index, &version);
        let (url, stderr) = expect_exit(0, &mut command);
        if version.migrations.contains(&version.number) {
            assert!(stderr.contains(&table(version.number)), "the new migration is not named: {stderr}");
        }

        let previous = self.apps[index].current();
        self.record_deployment(index, &[&version], &url);
        self.apps[index].previous = previous;
        self.migrations = version.migrations;
    }

    /// Records that one of `winners` serves, and that its command has printed `url`.
    fn record_deployment(&mut self, index: usize, winners: &[&Version], url: &str) {
        let app = &mut self.apps[index];
        app.address = Some(address(url));
        app.candidates.clear();
        winners.iter().for_each(|version| app.add_candidate(version));
        app.narrow();
        app.is_settled = true;
        app.is_broken = false;
    }

    fn deploy_flawed(&mut self, cluster: &Cluster, index: usize, flaw: Flaw) {
        let version = self.new_version(Some(flaw));
        let (mut command, _dir) = self.deployment(cluster, index, &version);
        let (_, stderr) = expect_exit(1, &mut command);

        let app = &mut self.apps[index];
        app.is_broken = !app.is_up();
        if app.is_settled {
            let (history, _) = expect_exit(0, &mut cli(cluster, &["history", app.name]));
            assert!(history.contains(" current "), "the failure was not undone: {stderr}{history}");
        }
    }

    fn interrupt(&mut self, cluster: &Cluster, index: usize, flaw: Option<Flaw>) {
        let version = self.new_version(flaw);
        let (mut command, _dir) = self.deployment(cluster, index, &version);
        let child = command.spawn().expect("start command");
        thread::sleep(Duration::from_millis(self.random.random_range(0..INTERRUPTION_MILLIS_MAX)));
        signal(child.id(), if self.random.random() { Signal::INT } else { Signal::KILL }).expect("send signal");
        let output = child.wait_with_output().expect("wait for command");

        if output.status.success() {
            assert_eq!(flaw, None, "{output:?}");
            self.record_deployment(index, &[&version], &String::from_utf8_lossy(&output.stdout));
        } else {
            self.apps[index].add_candidate(&version);
        }
        self.migrations = version.migrations;
    }

    fn deploy_twice(&mut self, cluster: &Cluster, index: usize) {
        let versions = [self.new_version(None), self.new_version(None)];
        let mut deployments = versions.each_ref().map(|version| self.deployment(cluster, index, version));
        let first = deployments[0].0.spawn().expect("start command");
        thread::sleep(Duration::from_millis(self.random.random_range(0..3) * self.random.random_range(0..100)));
        let second = deployments[1].0.output().expect("run command");
        let outputs: [Output; 2] = [first.wait_with_output().expect("wait for command"), second];

        let results = versions.iter().zip(&outputs).filter(|(_, output)| output.status.success());
        let (winners, successes): (Vec<&Version>, Vec<&Output>) = results.unzip();
        let success = successes.first().unwrap_or_else(|| panic!("both deployments have failed: {outputs:#?}"));
        self.record_deployment(index, &winners, &String::from_utf8_lossy(&success.stdout));
        for version in versions {
            self.migrations.extend(&version.migrations);
            self.apps[index].history.insert(version.number, version);
        }
    }

    fn set_secret(&mut self, cluster: &Cluster, index: usize) {
        self.counter += 1;
        let app = &mut self.apps[index];
        let mut command = cli(cluster, &["secret", "set", "TOKEN", "--app", app.name, "--timeout", "60"]);
        succeeded(output_with(&mut command, self.counter.to_string()));

        app.secret = Some(self.counter);
        if app.is_up() {
            app.narrow();
        }
    }

    /// Runs a command that keeps the version, after it has finished or undone an earlier rollout.
    fn update(&mut self, cluster: &Cluster, index: usize, arguments: &[&str]) {
        expect_exit(0, cli(cluster, arguments).args(["--timeout", "60"]));
        self.apps[index].narrow();
    }

    fn roll_back(&mut self, cluster: &Cluster, index: usize) {
        let app = &mut self.apps[index];
        let tables = get(app.address(), "/sqlite/dump");
        let mut command = cli(cluster, &["rollback", app.name, "--timeout", "60"]);
        let mut result = try_run(&mut command);
        let question = result.clone().err().filter(|stderr| stderr.contains("--yes"));
        if question.is_some() {
            app.check();
            result = try_run(command.arg("--yes"));
        }
        if let Err(stderr) = result {
            // Other tools and interrupted commands leave revisions whose flaw is not recorded.
            assert_eq!(app.previous, None, "{stderr}");
            return;
        }

        let current = app.current();
        let target = app.previous.take();
        app.candidates = target.map_or_else(|| app.history.keys().copied().collect(), |number| [number].into());
        let number = app.narrow();
        // An unknown target may be the work of another tool, with settings of its own.
        app.is_settled = target.is_some();
        assert!(target.is_none() || Some(number) != current);

        let known: BTreeSet<String> = app.history[&number].migrations.iter().copied().map(table).collect();
        for later in tables.lines().filter(|name| name.starts_with("table") && !known.contains(*name)) {
            let is_named = question.as_ref().is_some_and(|stderr| stderr.contains(later));
            assert!(is_named, "the rollback past the migration {later} needed no consent: {question:?}");
        }
    }

    fn save_snapshot(&mut self, cluster: &Cluster) {
        let path = self.files.path().join("snapshot");
        let _ = fs::remove_file(&path);
        expect_exit(0, cli(cluster, &["snapshot", "save"]).arg(path).arg("--data-dir").arg(cluster.data()));
        for app in &mut self.apps {
            app.saved_rows = (app.rows > 0).then_some(app.rows);
        }
    }

    fn restore(&mut self, cluster: &Cluster, index: usize) {
        let app = &mut self.apps[index];
        let mut command = cli(cluster, &["sql", "restore", app.name, "--yes", "--data-dir"]);
        let (_, stderr) = expect_exit(0, command.arg(cluster.data()).arg(self.files.path().join("snapshot")));
        let replaced_rows = app.rows;
        app.rows = app.saved_rows.expect("the snapshot has the database");
        app.narrow();
        app.check();

        let label = stderr.split(' ').find(|word| word.starts_with("default.replaced-"));
        let label = label.unwrap_or_else(|| panic!("the replaced database is not kept: {stderr}"));
        let query = ["sql", app.name, "--database", label, "SELECT 'rows=' || count(*) || ';' FROM t"];
        let (count, _) = expect_exit(0, &mut cli(cluster, &query));
        assert!(count.contains(&format!("rows={replaced_rows};")), "{count}");
        expect_exit(0, &mut cli(cluster, &["sql", "delete", app.name, "--database", label, "--yes"]));
    }

    fn apply_manifests(&mut self, cluster: &Cluster, index: usize) {
        let version = self.new_version(None);
        let (mut command, _dir) = self.deployment(cluster, index, &version);
        let path = self.files.path().join("manifests.yaml");
        fs::write(&path, expect_exit(0, command.arg("--dry-run")).0).expect("write manifests");
        let mode: &[&str] = if self.random.random() { &["--server-side", "--force-conflicts"] } else { &[] };
        cluster.kubectl(&[&["apply", "-f", &path.to_string_lossy()], mode].concat());

        let app = &mut self.apps[index];
        if !app.is_up() {
            http::get_until_ok(app.address(), "/env");
        }
        app.add_candidate(&version);
        self.migrations = version.migrations;
    }

    /// Starts a rollout, and does not wait for it. `rollout undo` can select any revision, and fails if there is none.
    fn change_with_kubectl(&mut self, cluster: &Cluster, index: usize, subcommand: &[&str], arguments: &[&str]) {
        let app = &mut self.apps[index];
        let deployment = format!("deployment/{}", app.name);
        if cluster.try_kubectl(&[subcommand, &[&deployment], arguments].concat()).status.success() {
            app.candidates.extend(app.history.keys());
            app.is_settled = false;
            app.previous = None;
        }
    }

    fn delete(&mut self, cluster: &Cluster, index: usize) {
        let app = &mut self.apps[index];
        expect_exit(0, &mut cli(cluster, &["delete", app.name]));
        cluster.poll(|| http::get(app.address(), "/env").map_or(Ok(()), |response| Err(format!("{response:?}"))));

        app.candidates.clear();
        app.history.clear();
        app.previous = None;
        app.is_settled = false;
    }
}
