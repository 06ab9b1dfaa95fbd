//! `coracle node`: issues credentials with which a node joins without a token.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use cli_base::{
    CliError,
    cluster::{LocateError, admin_kubeconfig, local_server_dir},
    output::print_line,
};
use daemon::node_name;

use crate::HostError;

/// Subcommands of `coracle node`.
#[derive(Debug, Subcommand)]
pub enum Node {
    /// Issue node credentials from the cluster CA, for use with `coracle agent --credentials`
    Credentials {
        /// Name of the node
        #[arg(value_parser = node_name::parse)]
        name: String,
        /// Data directory of a server on this host
        #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
        data_dir: Option<PathBuf>,
        /// Directory to write the credentials to
        #[arg(long, value_name = "DIR")]
        output: PathBuf,
    },
}

impl Node {
    pub(crate) fn run(self) -> Result<(), HostError> {
        let Self::Credentials { name, data_dir, output } = self;
        let kubeconfig = match &data_dir {
            Some(dir) => admin_kubeconfig(dir)?,
            None => match admin_kubeconfig(&local_server_dir()?) {
                Err(CliError::Locate(_)) => return Err(LocateError::NoClusterOnHost.into()),
                result => result?,
            },
        };
        let data_dir = kubeconfig.parent().unwrap_or(Path::new("."));
        let clock = component_base::SystemClock;
        server::issue_node_credentials(data_dir, &name, &clock)?.write(&output)?;
        print_line(&format!("coracle agent --credentials {}", output.display()));
        Ok(())
    }
}
