//! `coracle local-ca`: exports the certificate of the CA that certifies hosts without another certificate.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use api_client::Reflector;
use clap::Args;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{print_hint, print_line},
};
use component_base::errors::printable;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
    runtime::watcher::Config,
};
use serde_json::json;
use tokio::time::timeout;

use crate::ClientError;

/// The ConfigMap in which the ingress controller publishes the CA.
const NAMESPACE: &str = "kube-public";
const NAME: &str = "coracle-local-ca";
const CERTIFICATE_KEY: &str = "ca.crt";
const PROBLEM_KEY: &str = "problem";
/// On the ConfigMap's namespace, this label makes the controller create the CA.
const REQUEST_LABEL: &str = "coracle.dev/local-ca";
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Options of `coracle local-ca`.
#[derive(Debug, Args)]
pub struct LocalCa {
    /// File to write the certificate to, instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl LocalCa {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let data = read_or_request(self.cluster.client()?).await?;
        let problem = data.get(PROBLEM_KEY).map(|problem| printable(problem));
        let Some(certificate) = data.get(CERTIFICATE_KEY) else {
            let cause = problem.unwrap_or_else(|| format!("ConfigMap {NAMESPACE}/{NAME} has no {CERTIFICATE_KEY}"));
            return Err(ClientError::LocalCa(cause));
        };

        if let Some(problem) = problem {
            print_hint(&format!("warning: {problem}"));
        }
        match &self.output {
            Some(path) => fs::write(path, certificate).map_err(CliError::file(path))?,
            None => certificate.lines().for_each(|line| print_line(&printable(line))),
        }
        Ok(())
    }
}

/// Returns the data of the ConfigMap. Every user may read it, but only an administrator can request a CA that no host needs yet.
async fn read_or_request(client: Client) -> Result<BTreeMap<String, String>, ClientError> {
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    if let Some(config_map) = config_maps.get_opt(NAME).await? {
        return Ok(config_map.data.unwrap_or_default());
    }

    let patch = Patch::Merge(json!({"metadata": {"labels": {REQUEST_LABEL: "requested"}}}));
    match Api::<Namespace>::all(client).patch(NAMESPACE, &PatchParams::default(), &patch).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 403 => {
            let cause = "it does not exist yet; deploy an app with --host, or run this as an administrator";
            return Err(ClientError::LocalCa(cause.to_owned()));
        }
        Err(error) => return Err(error.into()),
    }

    let by_name = Config::default().fields(&format!("metadata.name={NAME}"));
    let mut created = Reflector::new(config_maps, by_name, |config_map| config_map.data.clone()).into_applied();
    timeout(CREATION_TIMEOUT, created.next()).await.ok().flatten().ok_or_else(|| {
        ClientError::LocalCa("no server has created it; check their version and --ingress-controller".to_owned())
    })
}
