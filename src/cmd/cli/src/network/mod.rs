//! `coracle network`.

mod migrate;

use clap::Subcommand;

use crate::HostError;

/// The subcommands of `coracle network`.
#[derive(Debug, Subcommand)]
pub enum Network {
    /// Move a stopped cluster to the kernel datapath, or change its other network options. Run it on every host
    Migrate(migrate::Migrate),
    /// Remove the links, routes and firewall rules that a stopped agent has left on this host
    Reset,
}

impl Network {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        match self {
            Self::Migrate(migrate) => migrate.run().await,
            Self::Reset => Ok(node_network::teardown().await?),
        }
    }
}
