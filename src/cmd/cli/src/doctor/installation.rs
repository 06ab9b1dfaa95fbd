//! Finds the role that this host runs, and its options.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use agent::{DataDir, Identity};
use cli_base::{cluster::admin_kubeconfig, host_cluster::HostCluster, local_cluster::LocalCluster};
use daemon::{AgentOptions, Role, ServerOptions};
use fs_utils::data_dir;

use crate::{Command, HostError};

/// A role with its options from the configuration file and the environment.
pub struct Installation {
    pub role: Role,
    pub data_dir: PathBuf,
    pub server: Option<ServerOptions>,
    pub node: Option<AgentOptions>,
}

impl Installation {
    /// Selects the first role and data directory that has state, or else the configured directory of `role` or `up`.
    ///
    /// # Errors
    /// Fails if an option is invalid.
    pub fn find(role: Option<Role>, data_dir: Option<&Path>, config: Option<&Path>) -> Result<Self, HostError> {
        let roles = role.map_or_else(|| vec![Role::Up, Role::Server, Role::Agent], |role| vec![role]);
        let mut candidates: Vec<_> = roles.iter().map(|role| Self::parse(*role, data_dir, config)).collect();
        if let (None, None, Ok(local)) = (role, data_dir, LocalCluster::locate()) {
            candidates.push(Self::parse(Role::Up, Some(local.data_dir()), Some("/dev/null".as_ref())));
        }

        // An invalid file must not be hidden by the local cluster, which ignores it.
        let has_state = |candidate: &Result<Self, HostError>| candidate.as_ref().is_ok_and(Self::has_state);
        let is_invalid = candidates[..roles.len()].iter().all(Result::is_err);
        let index = candidates.iter().position(has_state).filter(|_| !is_invalid).unwrap_or(0);
        candidates.swap_remove(index)
    }

    /// Makes the checks of start-up that go beyond parsing.
    ///
    /// # Errors
    /// Returns the first invalid option or file.
    pub fn validate(&self) -> Result<(), HostError> {
        if let Some(server) = &self.server {
            server.snapshots.schedule(&self.data_dir)?;
        }

        let Some(node) = &self.node else { return Ok(()) };
        node.eviction.read()?;
        node.host()?;
        node.registration()?;
        node.images.runtime_config()?;
        node.images.credential_providers()?;
        Ok(())
    }

    fn parse(role: Role, data_dir: Option<&Path>, config: Option<&Path>) -> Result<Self, HostError> {
        let mut arguments = vec![OsStr::new("coracle"), OsStr::new(role.name())];
        for (flag, path) in [("--data-dir", data_dir), ("--config", config)] {
            arguments.extend(path.into_iter().flat_map(|path| [OsStr::new(flag), path.as_os_str()]));
        }

        let (data_dir, server, node) = match crate::parse(arguments.into_iter().map(OsStr::to_owned))?.0.command {
            Command::Up(up) => (up.server.data_dir.clone(), Some(up.server), Some(up.agent)),
            Command::Server(server) => (server.options.data_dir.clone(), Some(server.options), None),
            Command::Agent(agent) => (agent.data_dir, None, Some(agent.options)),
            _ => unreachable!("the subcommand is a role"),
        };
        Ok(Self { role, data_dir, server, node })
    }

    /// Returns the data directory of the node, if the role has one.
    pub fn node_dir(&self) -> Option<PathBuf> {
        match self.role {
            Role::Up => Some(self.data_dir.join(data_dir::AGENT)),
            Role::Agent => Some(self.data_dir.clone()),
            Role::Server => None,
        }
    }

    fn has_state(&self) -> bool {
        (self.server.is_none() || data_dir::has_server_state(&self.data_dir))
            && self.node_dir().is_none_or(|dir| Identity::exists(&dir))
    }

    /// Whether a process holds the data directory.
    pub fn is_running(&self) -> bool {
        data_dir::is_server_running(&self.data_dir) || self.node_dir().is_some_and(|dir| DataDir::is_in_use(&dir))
    }

    /// Returns the cluster that runs in place of this installation, unless this user has configured a data directory.
    pub fn cluster_of_another_user(&self) -> Option<HostCluster> {
        let local = LocalCluster::locate().ok().filter(|local| local.data_dir() == self.data_dir);
        if let Some(local) = local {
            return local.conflicting_cluster();
        }

        // A start that failed on the port leaves a server's state, but no kubeconfig.
        let is_unconfigured =
            self.data_dir == Path::new(data_dir::SERVER_DEFAULT) && admin_kubeconfig(&self.data_dir).is_err();
        let is_inaccessible = self.data_dir.try_exists().is_err();
        if self.is_running() || !(is_unconfigured || is_inaccessible) {
            return None;
        }
        HostCluster::find(self.server.as_ref()?.listen, self.node.as_ref().and_then(|node| node.kubelet_listen))
    }

    /// Whether the node can run Linux containers with the built-in runtime.
    pub fn runs_linux_containers(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.container_runtime_endpoint.is_none())
            && rustix::process::geteuid().is_root()
    }
}
