//! The expected state of one app, and its comparison with the responses of its URL.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use super::project::{Version, table};
use crate::{developer_loop::get, ports::free_node_port};

/// Requests per check. Each has a new connection, which can reach any replica.
const SAMPLES: usize = 3;

/// One environment of the project.
pub struct App {
    pub name: &'static str,
    /// The flags that select it.
    pub flags: &'static [&'static str],
    pub node_port: u16,
    /// The last URL that a command printed.
    pub address: Option<SocketAddr>,
    /// The versions that may serve. It is empty if the app is down, and has several while a rollout may be unfinished.
    pub candidates: BTreeSet<u32>,
    /// The versions without a flaw that have been deployed since the app was created.
    pub history: BTreeMap<u32, Version>,
    /// The target of a rollback, if the history since has only had deployments and restarts.
    pub previous: Option<u32>,
    /// Whether no command has been interrupted, and no other tool has changed the app, since its last deployment.
    pub is_settled: bool,
    /// Whether a first deployment has failed and is still in the cluster.
    pub is_broken: bool,
    pub secret: Option<u32>,
    /// The number of acknowledged rows. Their values count from 0.
    pub rows: usize,
    /// The same, in the latest snapshot.
    pub saved_rows: Option<usize>,
}

impl App {
    pub fn new(name: &'static str, flags: &'static [&'static str]) -> Self {
        Self {
            name,
            flags,
            node_port: free_node_port(),
            address: None,
            candidates: BTreeSet::new(),
            history: BTreeMap::new(),
            previous: None,
            is_settled: false,
            is_broken: false,
            secret: None,
            rows: 0,
            saved_rows: None,
        }
    }

    pub fn is_up(&self) -> bool {
        !self.candidates.is_empty()
    }

    pub fn address(&self) -> SocketAddr {
        self.address.expect("a command has printed the URL")
    }

    /// Returns the version that serves, if no rollout can be in progress.
    pub fn current(&self) -> Option<u32> {
        self.candidates.first().copied().filter(|_| self.is_settled)
    }

    /// Records a version whose rollout may complete at any time.
    pub fn add_candidate(&mut self, version: &Version) {
        if version.flaw.is_none() {
            self.candidates.insert(version.number);
            self.history.insert(version.number, version.clone());
        }
        self.is_settled = false;
        self.previous = None;
    }

    /// Records that a rollout has finished, so that all later responses must have the same version.
    pub fn narrow(&mut self) -> u32 {
        let number = self.read_version(&self.variables());
        self.candidates = [number].into();
        number
    }

    /// Checks the version, settings, schema and rows of an app that is up, and adds a row.
    pub fn check(&mut self) {
        let mut versions = BTreeSet::new();
        for _ in 0..SAMPLES {
            let variables = self.variables();
            let version = &self.history[&self.read_version(&variables)];
            versions.insert(version.number);
            assert_eq!(variables.get("TOKEN").cloned(), self.secret.map(|value| value.to_string()), "the secret");
            if self.is_settled {
                assert_eq!(variables.contains_key("OPTION"), version.has_option, "OPTION of {version:?}");
                assert_eq!(variables.get("FOREIGN"), None, "a variable that the project file lacks");
            }
        }

        let dump = get(self.address(), "/sqlite/dump");
        let lines: BTreeSet<&str> = dump.lines().collect();
        for migration in versions.iter().flat_map(|number| &self.history[number].migrations) {
            assert!(lines.contains(table(*migration).as_str()), "migration {migration} is pending");
        }
        let rows: BTreeSet<usize> = lines.iter().filter_map(|line| line.parse().ok()).collect();
        assert_eq!(rows, (0..self.rows).collect(), "the rows");

        assert_eq!(get(self.address(), "/sqlite/count"), self.rows.to_string());
        self.rows += 1;
    }

    fn variables(&self) -> BTreeMap<String, String> {
        let body = get(self.address(), "/env");
        let pairs = body.lines().filter_map(|line| line.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn read_version(&self, variables: &BTreeMap<String, String>) -> u32 {
        let number = variables["VERSION"].parse().expect("a number");
        assert!(self.candidates.contains(&number), "version {number} serves, and not one of {:?}", self.candidates);
        number
    }
}
