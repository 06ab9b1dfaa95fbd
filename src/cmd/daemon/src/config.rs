//! The roles and their configuration file. `cli` merges that file with the command line.

use std::path::PathBuf;

use clap::Args;

/// The configuration file that is read, if it exists, when none is specified.
pub const DEFAULT_FILE: &str = "/etc/coracle/config.yaml";

/// The `--config` option.
#[derive(Debug, Args, Clone)]
pub struct ConfigFile {
    /// YAML configuration file whose keys are the long flag names. Defaults to /etc/coracle/config.yaml if it exists
    #[arg(long, env = "CORACLE_CONFIG", value_name = "FILE", help_heading = None)]
    pub config: Option<PathBuf>,
}

/// A long-running subcommand whose options may come from a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// `coracle server`
    Server,
    /// `coracle agent`
    Agent,
    /// `coracle up`
    Up,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 3] = [Self::Server, Self::Agent, Self::Up];

    /// The subcommand name, which is also the role's section in the file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Up => "up",
        }
    }

    /// Looks up a role by its subcommand name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}
