//! The versions of the project, and their files.

use std::{collections::BTreeSet, fs};

use tempfile::TempDir;

use crate::{cluster::guest, developer_loop::model::repository::Repository};

/// The reason that a version can never serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    Migration,
    HealthCheck,
    Unschedulable,
    ReleaseCommand,
}

/// One state of the project.
#[derive(Debug, Clone)]
pub struct Version {
    /// The value of the variable `VERSION`.
    pub number: u32,
    /// Whether it sets the variable `OPTION`.
    pub has_option: bool,
    pub replicas: u8,
    /// The numbers of its migrations, beside the first. Each creates the table [`table`].
    pub migrations: BTreeSet<u32>,
    pub flaw: Option<Flaw>,
}

pub fn table(migration: u32) -> String {
    format!("table{migration}")
}

impl Version {
    /// Writes a new clone of `repository`. `node_ports` are those of the top level and of the environment `staging`.
    pub fn check_out(&self, repository: &Repository, node_ports: [u16; 2]) -> TempDir {
        let dir = repository.check_out();
        let migrations = dir.path().join("migrations");
        fs::create_dir(&migrations).expect("create directory");
        let write = |name: String, sql: String| fs::write(migrations.join(name), sql).expect("write migration");
        write("0_rows.sql".to_owned(), "CREATE TABLE t (x UNIQUE);".to_owned());
        for &number in &self.migrations {
            write(format!("{number}_{}.sql", table(number)), format!("CREATE TABLE {} (x);", table(number)));
        }

        let health = if self.flaw == Some(Flaw::HealthCheck) { "/missing" } else { "/env" };
        let mut lines = vec![
            "name = 'shop'".to_owned(),
            "migrations = 'migrations'".to_owned(),
            "requests_per_instance = 100".to_owned(),
            format!("build.output = '{}'", guest("probe-spin.wasm").display()),
            format!("health = '{health}'"),
            format!("replicas = {}", self.replicas),
            format!("node_port = {}", node_ports[0]),
            format!("environments.staging.node_port = {}", node_ports[1]),
            format!("env.VERSION = {}", self.number),
        ];
        lines.extend(self.has_option.then(|| "env.OPTION = 1".to_owned()));
        match self.flaw {
            Some(Flaw::Migration) => write(format!("{}_bad.sql", self.number), "DELETE FROM t; ERROR;".to_owned()),
            Some(Flaw::Unschedulable) => lines.push("resources.memory = '100Ti'".to_owned()),
            Some(Flaw::ReleaseCommand) => lines.push("release_command = 'missing'".to_owned()),
            Some(Flaw::HealthCheck) | None => {}
        }
        fs::write(dir.path().join("coracle.toml"), lines.join("\n")).expect("write project file");
        dir
    }
}
