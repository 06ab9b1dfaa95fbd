//! The commands on one app, and their effects on its expected state.

use std::process::Command;

use rand::{RngExt, rngs::StdRng};

use super::{
    Mistake,
    app::App,
    project::{Project, volume_line},
};
use crate::{
    developer_loop::{
        expect_exit,
        model::fleet::{CHANNEL, Fleet, Host, SITE},
    },
    http,
    ports::free_node_port,
    process::{output_with, stdout_or_stderr, try_run},
};

const TIMEOUT: &str = "--timeout=60";
const KEEP_COMMAND: &str = "coracle files keep";

pub struct Commands<'a> {
    pub fleet: &'a Fleet,
    pub app: &'a mut App,
    pub random: &'a mut StdRng,
}

/// The result of a command that replaces Pods.
enum Outcome {
    Succeeded,
    /// It has stopped because of written files, and the user has left it at that.
    Abandoned,
    /// It has failed for another reason, with this stderr.
    Failed(String),
}

impl Outcome {
    /// For commands that only written files may stop.
    #[track_caller]
    fn has_succeeded(self) -> bool {
        match self {
            Self::Succeeded => true,
            Self::Abandoned => false,
            Self::Failed(stderr) => panic!("the command has failed: {stderr}"),
        }
    }
}

impl Commands<'_> {
    pub fn deploy(&mut self, version: u32) {
        let mut command = self.deployment(&self.app.project, version);
        if self.replace_pods(|| try_run(&mut command)).has_succeeded() {
            self.app.version = Some(version);
            self.app.history.insert(version);
        }
    }

    pub fn deploy_mistake(&self, mistake: Mistake, version: u32) {
        let project = &self.app.project;
        let mut command = self.deployment(project, version);
        let result = match mistake {
            Mistake::OtherProject => {
                let other = project.namesake();
                try_run(&mut self.deployment(&other, version))
            }
            Mistake::NoVolume => project.without_line(&volume_line(), || try_run(&mut command)),
            Mistake::Renamed => try_run(command.arg("--name=renamed").arg(format!("--node-port={}", free_node_port()))),
            Mistake::Crash => try_run(command.arg("--env=CRASH=1")),
        };

        let Err(stderr) = result else {
            let dump = http::get(self.app.address(), "/dump");
            panic!("{mistake:?} was deployed, and the URL of {} returns {dump:?}", self.app.name)
        };
        let expected = if mistake == Mistake::Crash { "Restored the previous version" } else { "--yes" };
        assert!(
            stderr.contains(expected) || stderr.contains(KEEP_COMMAND),
            "it has failed for another reason: {stderr}"
        );
    }

    pub fn restart(&mut self) {
        let mut command = self.coracle(&["restart", self.app.name, TIMEOUT]);
        self.replace_pods(|| try_run(&mut command)).has_succeeded();
    }

    pub fn set_secret(&mut self, value: u32) {
        let mut command = self.coracle(&["secret", "set", "TOKEN", "--app", self.app.name, TIMEOUT]);
        if self.replace_pods(|| stdout_or_stderr(&output_with(&mut command, value.to_string()))).has_succeeded() {
            self.app.secret = Some(value);
        }
    }

    /// A rollback may fail: there may be no earlier version, or that may lack a volume.
    pub fn roll_back(&mut self) {
        let mut command = match self.app.host {
            Host::Hub => self.coracle(&["rollback", self.app.name, TIMEOUT]),
            Host::Site => self.app.project.coracle(&self.fleet.hub, &["channel", "rollback", CHANNEL]),
        };
        if let Outcome::Succeeded = self.replace_pods(|| try_run(&mut command)) {
            self.app.record_rollback();
        }
    }

    /// No guard can stop this, so the new Pods must continue with the files of the deleted ones.
    pub fn delete_pods(&self) {
        let cluster = self.fleet.cluster(self.app.host);
        cluster.kubectl(&["delete", "pods", &format!("--selector=coracle.dev/app={}", self.app.name)]);
        cluster.kubectl(&["rollout", "status", &format!("deployment/{}", self.app.name), "--timeout=60s"]);
        http::get_until_ok(self.app.address(), "/dump");
    }

    /// The app keeps its data and its secret for its next deployment.
    pub fn delete(&mut self) {
        expect_exit(0, &mut self.coracle(&["delete", self.app.name]));
        self.app.version = None;
    }

    /// Runs a command. If written files stop it, checks the old version, and may keep or drop the files and repeat the command.
    fn replace_pods(&mut self, mut run: impl FnMut() -> Result<String, String>) -> Outcome {
        let Err(stderr) = run() else { return Outcome::Succeeded };
        if !stderr.contains(KEEP_COMMAND) {
            return Outcome::Failed(stderr);
        }

        let files = self.app.unkept_files();
        assert!(
            files.iter().any(|path| stderr.contains(path)),
            "the error names none of the files {files:?}: {stderr}"
        );
        self.app.check();

        match self.random.random_range(0..10) {
            // A site would retry the version at any time after a later `files keep`.
            0..4 if self.app.host == Host::Hub => return Outcome::Abandoned,
            0..8 => self.keep_files(),
            _ => self.drop_files(),
        }
        run().map_or_else(Outcome::Failed, |_| Outcome::Succeeded)
    }

    fn keep_files(&mut self) {
        expect_exit(0, &mut self.files("keep"));
        self.app.keeps_files = true;
        self.app.check();
    }

    fn drop_files(&mut self) {
        expect_exit(0, self.files("drop").arg("--yes"));
        self.app.drop_files();
    }

    fn files(&self, subcommand: &str) -> Command {
        self.coracle(&["files", subcommand, self.app.name])
    }

    /// Returns `coracle deploy` for a new version of `project`.
    fn deployment(&self, project: &Project, version: u32) -> Command {
        project.set_version(version);
        let mut command = project.coracle(&self.fleet.hub, &["deploy", TIMEOUT]);
        command.args(self.app.environment.map(|name| format!("--environment={name}")));
        command.args((self.app.host == Host::Site).then(|| format!("--channel={CHANNEL}")));
        command
    }

    /// Returns a subcommand for the app's cluster.
    fn coracle(&self, arguments: &[&str]) -> Command {
        let mut command = self.app.project.coracle(&self.fleet.hub, arguments);
        command.args((self.app.host == Host::Site).then(|| format!("--site={SITE}")));
        command
    }
}
