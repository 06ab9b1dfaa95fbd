//! `coracle server`.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use ::agent::pool::Address;
use ::server::{Config, Join, Network};
use clap::{ArgAction, Args};
use component_base::{OsEntropy, SystemClock};
use futures::FutureExt;

use crate::{
    CliError,
    agent::address_towards,
    config::ConfigFile,
    context::{host_name, own_address, say, told_to_end},
    service, values,
};

/// Where the API is served unless something else is said.
const PORT: u16 = 6443;

/// Runs a server.
#[derive(Debug, Args)]
pub struct Server {
    #[command(flatten)]
    pub(crate) options: ServerOptions,
    #[command(flatten)]
    _config: ConfigFile,
}

/// What `server` and `up` have in common.
#[derive(Debug, Args, Clone)]
pub struct ServerOptions {
    /// Where the cluster's state is kept
    #[arg(long, env = "CORACLE_DATA_DIR", default_value = "coracle-data", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Where the API is served: 127.0.0.1:6443 unless given, or, with --join, port 6443 of the address by which this machine
    /// reaches those servers
    #[arg(long, env = "CORACLE_LISTEN", value_name = "ADDRESS", value_parser = values::address)]
    pub listen: Option<SocketAddr>,
    /// The host under which clients and other servers reach this server, where that is not the address it listens on
    #[arg(long, env = "CORACLE_ADVERTISE_HOST", value_name = "HOST", value_parser = values::host)]
    pub advertise_host: Option<String>,
    /// This server's name; the machine's unless given
    #[arg(long, env = "CORACLE_SERVER_NAME", value_name = "NAME")]
    pub server_name: Option<String>,
    /// Join the cluster of these servers, as https://HOST:PORT; only a server without state does
    #[arg(long, env = "CORACLE_JOIN", value_name = "https://HOST:PORT", value_delimiter = ',')]
    pub join: Vec<Address>,
    /// The file with the token that allows to join, of `coracle member add`. A server that has joined needs none
    #[arg(long, env = "CORACLE_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Serve etcd's API too, to clients with the certificate that is written into the folder etcd of the data directory
    #[arg(long, env = "CORACLE_ETCD_LISTEN", value_name = "ADDRESS", value_parser = values::address)]
    pub etcd_listen: Option<SocketAddr>,
    /// How many bytes the store may hold, with the history of the last minutes; 0 is no bound. Beyond it nothing more is
    /// taken until something is deleted
    #[arg(long, env = "CORACLE_STORE_QUOTA", default_value_t = 2 << 30, value_name = "BYTES")]
    pub store_quota: u64,
    /// Further names and addresses under which clients reach the API
    #[arg(long, env = "CORACLE_TLS_SAN", value_name = "NAME", value_delimiter = ',', value_parser = values::host)]
    pub tls_san: Vec<String>,
    /// The range that pods' addresses come from
    #[arg(long, env = "CORACLE_CLUSTER_CIDR", default_value = "127.64.0.0/12", value_name = "CIDR", value_parser = values::cluster_range)]
    pub cluster_cidr: String,
    /// The range that Services' addresses come from
    #[arg(long, env = "CORACLE_SERVICE_CIDR", default_value = "127.96.0.0/16", value_name = "CIDR", value_parser = values::service_range)]
    pub service_cidr: String,
    /// The cluster's domain
    #[arg(long, env = "CORACLE_CLUSTER_DOMAIN", default_value = "cluster.local", value_name = "DOMAIN", value_parser = values::name)]
    pub cluster_domain: String,
    /// Add the cluster to the kubeconfig of this user, and make it the current one
    #[arg(long, env = "CORACLE_MERGE_KUBECONFIG", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL")]
    pub merge_kubeconfig: bool,
}

impl ServerOptions {
    /// The server's configuration.
    ///
    /// # Errors
    /// When a server that has no state yet is told half of what it needs to join a cluster.
    pub fn config(&self) -> Result<Config, CliError> {
        let join = self.joining()?;
        let listen = self.listen.unwrap_or_else(|| SocketAddr::new(address_towards(&self.join), PORT));
        // Who listens everywhere is reached where the machine is.
        let everywhere = listen.ip().is_unspecified();
        let advertise = self.advertise_host.clone().or_else(|| everywhere.then(own_address).flatten());
        Ok(Config {
            data_dir: self.data_dir.clone(),
            name: self.server_name.clone().unwrap_or_else(host_name),
            listen,
            advertise,
            etcd_listen: self.etcd_listen,
            store_quota: self.store_quota,
            join,
            names: self.tls_san.clone(),
            network: Network {
                cluster_cidr: self.cluster_cidr.clone(),
                node_mask: values::NODE_MASK,
                service_cidr: self.service_cidr.clone(),
                domain: self.cluster_domain.clone(),
            },
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
        })
    }

    /// How it finds its cluster, if it is to join one.
    fn joining(&self) -> Result<Option<Join>, CliError> {
        let missing = match (&self.token_file, self.join.is_empty()) {
            (Some(token_file), false) => {
                let servers = self.join.iter().map(ToString::to_string).collect();
                return Ok(Some(Join { servers, token_file: token_file.clone() }));
            }
            (None, true) => return Ok(None),
            // One that has joined needs neither.
            _ if ::server::has_state(&self.data_dir) => return Ok(None),
            (Some(_), true) => {
                "--token-file is for a server that joins a cluster: say where one of its servers is with --join \
                 https://HOST:PORT, or leave --token-file away to begin a new cluster"
            }
            (None, false) => {
                "--join needs --token-file too, with a token that `coracle member add NAME` prints on a server of the cluster"
            }
        };
        Err(CliError::Usage(missing.to_owned()))
    }
}

impl Server {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        // Without signals to watch it ends as well.
        let told = told_to_end().map(drop).boxed();
        let server = match ::server::Server::start_cancellable(self.options.config()?, told).await {
            Err(::server::ServerError::Cancelled) => return Ok(()),
            started => started?,
        };
        if self.options.merge_kubeconfig {
            crate::kubeconfig::merge(server.admin_kubeconfig())?;
        }
        say(&format!("Coracle serves at {}", server.url()));
        say(&format!("export KUBECONFIG={}", server.admin_kubeconfig().display()));
        service::ready();
        let failed = tokio::select! {
            told = told_to_end() => told.err(),
            error = server.failed() => Some(error.into()),
        };
        service::stopping();
        server.stop().await;
        failed.map_or(Ok(()), Err)
    }
}

/// The address of the cluster's name server: the tenth of the Services' range.
pub fn dns_address(service_cidr: &str) -> Result<IpAddr, CliError> {
    ::server::nth_address(service_cidr, 10).map_err(|error| ::server::ServerError::from(error).into())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        server: Server,
    }

    fn config(words: &[&str]) -> Result<Config, CliError> {
        Line::try_parse_from([&["coracle"], words].concat()).expect("well formed").server.options.config()
    }

    #[test]
    fn a_server_listens_where_those_that_it_joins_reach_it() {
        let listen = |words: &[&str]| config(words).expect("whole").listen.to_string();
        assert_eq!(listen(&[]), "127.0.0.1:6443");
        let join = ["--token-file", "t", "--join", "https://127.0.0.1:7,https://127.0.0.2"];
        assert_eq!(listen(&join), "127.0.0.1:6443");
        assert_eq!(listen(&[&join[..], &["--listen", "10.0.0.1:1"]].concat()), "10.0.0.1:1");
        let servers = config(&join).expect("whole").join.expect("it joins").servers;
        assert_eq!(servers, ["https://127.0.0.1:7", "https://127.0.0.2:6443"]);
    }

    #[test]
    fn half_of_what_it_takes_to_join_is_refused_until_there_is_state() {
        let folder = tempfile::tempdir().expect("a folder");
        let data = folder.path().to_str().expect("a text");
        let halves = [["--token-file", "t"], ["--join", "https://a:1"]];
        for (half, told) in halves.iter().zip(["--join https://HOST:PORT", "--token-file"]) {
            let words = [&half[..], &["--data-dir", data]].concat();
            assert!(config(&words).err().expect("refused").to_string().contains(told));
        }
        std::fs::create_dir(folder.path().join("server")).expect("made");
        std::fs::write(folder.path().join("server/identity.json"), "{}").expect("written");
        for half in halves {
            assert!(config(&[&half[..], &["--data-dir", data]].concat()).expect("it has joined").join.is_none());
        }
    }
}
