//! The flags of `coracle run` that shape an app's objects. The files that they name are read once, while they are parsed.

use std::path::{Path, PathBuf};

use clap::Args;
use cli_base::{heading, values};
use project::{MountOptions, WorkloadOptions};
use rollout::task::release;

#[derive(Debug, Clone, Args)]
pub struct WorkloadFlags {
    /// Number of Pods [default: 1]
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..), help_heading = heading::WORKLOAD)]
    replicas: Option<u16>,
    /// Environment variable. May be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = values::assignment, help_heading = heading::WORKLOAD)]
    env: Vec<(String, String)>,
    /// File of NAME=VALUE lines with environment variables, which are not secret. May be repeated
    #[arg(long, value_name = "FILE", help_heading = heading::WORKLOAD)]
    env_file: Vec<PathBuf>,
    /// Spin variable. A VALUE of @FILE reads a file. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable, help_heading = heading::WORKLOAD)]
    variable: Vec<(String, String)>,
    /// Pod annotation. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = values::assignment, help_heading = heading::WORKLOAD)]
    annotation: Vec<(String, String)>,
    /// Memory limit of each Pod, such as 128Mi
    #[arg(long, value_name = "QUANTITY", value_parser = project::values::size, help_heading = heading::WORKLOAD)]
    memory: Option<String>,
    /// CPU limit of each Pod, such as 500m
    #[arg(long, value_name = "QUANTITY", value_parser = project::values::cpu, help_heading = heading::WORKLOAD)]
    cpu: Option<String>,
    /// URL path that a new version must answer before it gets traffic, or `none` to skip the default check
    #[arg(long, value_name = "PATH", value_parser = project::values::health_path, help_heading = heading::WORKLOAD)]
    health: Option<String>,
    /// Command that must succeed once, with a new version's image, secrets and data, before that version gets traffic
    #[arg(long, value_name = "COMMAND", value_parser = release::validate, help_heading = heading::WORKLOAD)]
    release_command: Option<String>,
    /// Directory of static files, which are served before the handler
    #[arg(long, value_name = "DIR", help_heading = heading::WORKLOAD)]
    assets: Option<PathBuf>,
    /// File among the static files that a single-page app serves for unknown paths
    #[arg(long, value_name = "FILE", help_heading = heading::WORKLOAD)]
    fallback: Option<String>,
    /// Pattern of paths, such as /admin/* or !/admin/*.css, whose requests go to the handler even if there is a file. May
    /// be repeated
    #[arg(long, value_name = "PATTERN", value_parser = project::values::route_pattern, help_heading = heading::WORKLOAD)]
    handler_first: Option<Vec<String>>,
    /// Run an image reference to completion, instead of as an HTTP server
    #[arg(long, conflicts_with_all = ["port", "replicas", "node_port", "port_forward", "hosts"], help_heading = heading::WORKLOAD)]
    job: bool,
    #[command(flatten)]
    mounts: MountFlags,
    /// Directory of SQL migrations. Each runs once on the default SQLite database, before the new version gets traffic
    #[arg(long, value_name = "DIR", conflicts_with = "sqlite_schema", help_heading = heading::STORAGE)]
    migrations: Option<PathBuf>,
    /// Container port. A command that is given one runs as a server instead of a Job [default: 8080]
    #[arg(short, long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..), help_heading = heading::NETWORKING)]
    port: Option<u16>,
    /// Node port of the Service, which bypasses the nodes' firewalls. Defaults to a free one, which stays the same and does not
    #[arg(long, value_name = "PORT", help_heading = heading::NETWORKING)]
    node_port: Option<u16>,
    /// Forward this port of 127.0.0.1, or a free one, to the app instead of exposing it on the nodes
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0", conflicts_with_all = ["node_port", "detach"], help_heading = heading::NETWORKING)]
    pub port_forward: Option<u16>,
    /// Serve the app at this host name through an Ingress, instead of on a node port. May be repeated
    #[arg(long = "host", value_name = "NAME", value_parser = project::values::ingress_host, conflicts_with_all = ["node_port", "port_forward"], help_heading = heading::NETWORKING)]
    hosts: Vec<String>,
    /// Run in the node's network, where localhost is the node. A server listens on --port there, and gets no Service
    #[arg(long, conflicts_with_all = ["node_port", "port_forward", "hosts"], help_heading = heading::NETWORKING)]
    host_network: bool,
    /// Arguments for a command
    #[arg(last = true)]
    arguments: Vec<String>,
}

#[derive(Debug, Clone, Args)]
struct MountFlags {
    /// Secret, as an environment variable and a file in /etc/secrets. A VALUE of @FILE reads a file. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = secret, help_heading = heading::WORKLOAD)]
    secret: Vec<(String, String)>,
    /// Spin runtime configuration, which selects stores and databases
    #[arg(long, value_name = "FILE", value_parser = file_content, help_heading = heading::WORKLOAD)]
    runtime_config: Option<String>,
    /// Persistent volume claim to mount, created if missing. The first one holds the SQLite databases, instead of the
    /// servers. May be repeated
    #[arg(short, long, value_name = "CLAIM:DIR", value_parser = volume, help_heading = heading::STORAGE)]
    volume: Vec<(String, String)>,
    /// Size of a claim that --volume creates [default: 1Gi]
    #[arg(long, value_name = "QUANTITY", help_heading = heading::STORAGE)]
    volume_size: Option<String>,
    /// SQL file that runs once on the default SQLite database, before the new version gets traffic
    #[arg(long, value_name = "FILE", value_parser = file_content, help_heading = heading::STORAGE)]
    sqlite_schema: Option<String>,
}

impl From<WorkloadFlags> for WorkloadOptions {
    fn from(flags: WorkloadFlags) -> Self {
        let mut options = Self::default();
        options.replicas = flags.replicas;
        options.env = flags.env;
        options.env_file = flags.env_file;
        options.variable = flags.variable;
        options.annotation = flags.annotation;
        options.memory = flags.memory;
        options.cpu = flags.cpu;
        options.health = flags.health;
        options.release_command = flags.release_command;
        options.assets = flags.assets;
        options.fallback = flags.fallback;
        options.handler_first = flags.handler_first;
        options.job = flags.job;
        options.mounts = flags.mounts.into();
        options.migrations = flags.migrations;
        options.port = flags.port;
        options.node_port = flags.node_port;
        options.port_forward = flags.port_forward;
        options.hosts = flags.hosts;
        options.host_network = flags.host_network;
        options.arguments = flags.arguments;
        options
    }
}

impl From<MountFlags> for MountOptions {
    fn from(flags: MountFlags) -> Self {
        let mut options = Self::default();
        options.secret = flags.secret;
        options.runtime_config = flags.runtime_config;
        options.volume = flags.volume;
        options.volume_size = flags.volume_size;
        options.sqlite_schema = flags.sqlite_schema;
        options
    }
}

/// Reads `@FILE`. A missing file is an error, because its name would become a value that anybody can guess.
fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = values::assignment(text)?;
    match value.strip_prefix('@') {
        Some(path) if Path::new(path).exists() => Ok((name, file_content(path)?)),
        Some(path) => Err(format!("there is no file {path:?}; put a value that starts with @ into a file")),
        None => Ok((name, value)),
    }
}

fn file_content(path: &str) -> Result<String, String> {
    fs_utils::text::read(Path::new(path)).map_err(|error| error.to_string())
}

fn secret(text: &str) -> Result<(String, String), String> {
    let (name, value) = values::assignment(text)?;
    project::values::secret_name(&name)?;
    match value.strip_prefix('@') {
        Some(path) => Ok((name, file_content(path)?.trim_end_matches(['\r', '\n']).to_owned())),
        None => Ok((name, value)),
    }
}

fn volume(text: &str) -> Result<(String, String), String> {
    match text.split_once(':') {
        Some((claim, dir)) if dir.starts_with('/') => Ok((project::values::app_name(claim)?, dir.to_owned())),
        _ => Err("expected a name and an absolute path, such as data:/data".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_is_read_from_a_file_that_exists() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[1]").unwrap();

        assert_eq!(variable(&format!("rules=@{}", file.path().display())).unwrap().1, "[1]");
        assert!(variable("token=@absent.txt").unwrap_err().contains("there is no file"));
    }
}
