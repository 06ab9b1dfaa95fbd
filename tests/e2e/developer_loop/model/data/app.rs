//! The expected state of one app, and its comparison with the responses of its URL.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    rc::Rc,
};

use rand::rngs::StdRng;

use super::{
    location::{Storage, undeclared_path},
    project::{Project, Target},
};
use crate::developer_loop::{get, model::fleet::Host};

/// One environment of a project.
pub struct App {
    pub name: &'static str,
    pub project: Rc<Project>,
    pub environment: Option<&'static str>,
    pub host: Host,
    node_port: u16,
    replicas: u8,
    /// What it writes to.
    pub storage: &'static [Storage],
    /// The version that serves, if the app is up.
    pub version: Option<u32>,
    /// The versions that a rollback may select.
    pub history: BTreeSet<u32>,
    /// The value of `TOKEN`.
    pub secret: Option<u32>,
    /// Whether `coracle files keep` has made all paths durable.
    pub keeps_files: bool,
    /// The last acknowledged value at each location.
    writes: BTreeMap<String, String>,
}

impl App {
    /// Returns the project's top-level app, on the hub.
    pub fn new(project: Project, node_port: u16, storage: &'static [Storage]) -> Self {
        Self::named(project.name, Rc::new(project), node_port, storage)
    }

    /// Returns the environment `staging` of the same project.
    pub fn staging(&self, name: &'static str, node_port: u16) -> Self {
        Self { environment: Some("staging"), ..Self::named(name, self.project.clone(), node_port, self.storage) }
    }

    /// Moves the app to the site. Its project sets `TOKEN` to `default_secret`.
    pub fn at_site(self, default_secret: u32) -> Self {
        Self { host: Host::Site, secret: Some(default_secret), ..self }
    }

    pub fn with_replicas(self, replicas: u8) -> Self {
        Self { replicas, ..self }
    }

    fn named(name: &'static str, project: Rc<Project>, node_port: u16, storage: &'static [Storage]) -> Self {
        Self {
            name,
            project,
            environment: None,
            host: Host::Hub,
            node_port,
            replicas: 1,
            storage,
            version: None,
            history: BTreeSet::new(),
            secret: None,
            keeps_files: false,
            writes: BTreeMap::new(),
        }
    }

    pub fn is_up(&self) -> bool {
        self.version.is_some()
    }

    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.node_port).into()
    }

    /// Writes a value that no other write has, to a random location.
    pub fn write(&mut self, storage: Storage, number: u32, random: &mut StdRng) {
        let files_root = if self.project.target == Target::Linux { "/app" } else { "" };
        let location = storage.draw_location(files_root, random);
        let value = format!("write-{number}-of-{}", self.name);
        get(self.address(), &format!("/write/{value}/{location}"));
        self.writes.insert(location, value);
    }

    /// Returns the paths of the files that are in no volume.
    pub fn unkept_files(&self) -> Vec<&str> {
        let paths = self.writes.keys().filter_map(|location| undeclared_path(location));
        paths.filter(|_| !self.keeps_files).collect()
    }

    /// Records that the owner has deleted [`Self::unkept_files`].
    pub fn drop_files(&mut self) {
        self.writes.retain(|location, _| undeclared_path(location).is_none());
    }

    /// Records that a rollback has succeeded.
    pub fn record_rollback(&mut self) {
        let version = self.dump()["VERSION"].parse().expect("a number");
        assert!(self.history.contains(&version), "{} serves {version}, and not one of {:?}", self.name, self.history);
        self.version = Some(version);
    }

    /// Checks that an app that is up has its version, its secret, all of its own writes and no others.
    pub fn check(&self) {
        let Some(version) = self.version else { return };
        // Each request has a new connection, which can reach any replica.
        for _ in 0..self.replicas {
            let mut dump = self.dump();
            let served_version = dump.remove("VERSION");
            let served_secret = dump.remove("TOKEN");
            assert_eq!(dump, self.writes, "the data of {}", self.name);
            assert_eq!(served_version, Some(version.to_string()), "the version of {}", self.name);
            assert_eq!(served_secret, self.secret.map(|value| value.to_string()), "the secret of {}", self.name);
        }
    }

    fn dump(&self) -> BTreeMap<String, String> {
        let body = get(self.address(), "/dump");
        let pairs = body.lines().filter_map(|line| line.split_once('='));
        pairs.map(|(location, value)| (location.to_owned(), value.to_owned())).collect()
    }
}
