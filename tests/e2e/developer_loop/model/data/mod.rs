//! The model of data: apps on both targets, in environments and at a site write to every kind of storage, and commands replace their Pods.

mod app;
mod commands;
mod location;
mod project;

use rand::{rngs::StdRng, seq::IndexedRandom};

use self::{
    app::App,
    commands::Commands,
    location::Storage::{self, Blobs, Files, Keys, Rows, Volume},
    project::{Project, Target, volume_line},
};
use super::fleet::{Fleet, Host};
use crate::{http, ports::free_node_port};

/// The value of `TOKEN` in the site's project. No step has this number.
const DEFAULT_SECRET: u32 = 0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Write(Storage),
    Deploy,
    DeployMistake(Mistake),
    Restart,
    SetSecret,
    Rollback,
    DeletePods,
    Delete,
}

/// The reason that a deployment must fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mistake {
    /// An unrelated project has the same name.
    OtherProject,
    /// The project no longer declares its volume.
    NoVolume,
    /// A channel gets the app under a new name.
    Renamed,
    /// The server exits soon after it has started.
    Crash,
}

/// Each step with its weight. A command costs as much CPU time as ten writes.
const STEPS: [(Step, u32); 15] = [
    (Step::Write(Rows), 40),
    (Step::Write(Blobs), 50),
    (Step::Write(Keys), 40),
    (Step::Write(Volume), 30),
    (Step::Write(Files), 80),
    (Step::Deploy, 16),
    (Step::DeployMistake(Mistake::OtherProject), 4),
    (Step::DeployMistake(Mistake::NoVolume), 4),
    (Step::DeployMistake(Mistake::Renamed), 4),
    (Step::DeployMistake(Mistake::Crash), 4),
    (Step::Restart, 6),
    (Step::SetSecret, 8),
    (Step::Rollback, 8),
    (Step::DeletePods, 4),
    (Step::Delete, 2),
];

pub struct Data {
    random: StdRng,
    apps: Vec<App>,
}

impl Data {
    pub fn new(random: StdRng) -> Self {
        let album = new_app("album", Target::Linux, &[Files], &[]);
        let till = new_app(
            "till",
            Target::Wasm,
            &[Rows, Blobs, Keys, Volume, Files],
            &[format!("env.TOKEN = {DEFAULT_SECRET}")],
        );
        let mut apps = vec![album, till.at_site(DEFAULT_SECRET)];
        apps.extend(with_staging(["wiki", "wiki-staging"], &[Files, Volume, Blobs], 1));
        // It writes no files, so no command may ask to keep any.
        apps.extend(with_staging(["photos", "photos-staging"], &[Rows, Blobs, Keys], 2));
        Self { random, apps }
    }

    /// Draws an app, and a step that is possible for it.
    pub fn choose(&mut self) -> (&'static str, Step) {
        let app = self.apps.choose(&mut self.random).expect("an app");
        let weight = |&(step, weight): &(Step, u32)| if is_possible(step, app) { weight } else { 0 };
        (app.name, STEPS.choose_weighted(&mut self.random, weight).expect("a possible step").0)
    }

    /// `number` becomes the new version, secret or value.
    pub fn perform(&mut self, fleet: &Fleet, name: &str, step: Step, number: u32) {
        let app = self.apps.iter_mut().find(|app| app.name == name).expect("a known app");
        let mut commands = Commands { fleet, app, random: &mut self.random };
        match step {
            Step::Write(storage) => commands.app.write(storage, number, commands.random),
            Step::Deploy => commands.deploy(number),
            Step::DeployMistake(mistake) => commands.deploy_mistake(mistake, number),
            Step::Restart => commands.restart(),
            Step::SetSecret => commands.set_secret(number),
            Step::Rollback => commands.roll_back(),
            Step::DeletePods => commands.delete_pods(),
            Step::Delete => commands.delete(),
        }
    }

    pub fn wait_for_urls(&self) {
        for app in self.apps.iter().filter(|app| app.is_up()) {
            http::get_until_ok(app.address(), "/dump");
        }
    }

    pub fn check(&self) {
        self.apps.iter().for_each(App::check);
    }
}

fn is_possible(step: Step, app: &App) -> bool {
    match step {
        Step::Deploy => true,
        // The data of a deleted app still has its owner.
        Step::DeployMistake(Mistake::OtherProject) => !app.history.is_empty(),
        _ if !app.is_up() => false,
        Step::Write(storage) => app.storage.contains(&storage),
        Step::DeployMistake(Mistake::NoVolume) => app.storage.contains(&Volume),
        Step::DeployMistake(Mistake::Renamed) => app.host == Host::Site,
        Step::DeployMistake(Mistake::Crash) => app.project.target == Target::Linux,
        Step::Delete => app.host == Host::Hub,
        Step::Restart | Step::SetSecret | Step::Rollback | Step::DeletePods => true,
    }
}

/// Creates a project, and returns its top-level app.
fn new_app(name: &'static str, target: Target, storage: &'static [Storage], settings: &[String]) -> App {
    let node_port = free_node_port();
    let mut settings = settings.to_vec();
    settings.push(format!("node_port = {node_port}"));
    settings.extend(storage.contains(&Volume).then(volume_line));
    App::new(Project::new(name, target, &settings), node_port, storage)
}

/// Creates a Wasm project, and returns its top-level app and its environment.
fn with_staging([name, staging_name]: [&'static str; 2], storage: &'static [Storage], replicas: u8) -> [App; 2] {
    let node_port = free_node_port();
    let settings = [format!("replicas = {replicas}"), format!("environments.staging.node_port = {node_port}")];
    let app = new_app(name, Target::Wasm, storage, &settings);
    let staging = app.staging(staging_name, node_port);
    [app, staging].map(|app| app.with_replicas(replicas))
}
