//! `coracle migrate check`: reports what a move from k3s would change, and changes nothing.
//!
//! ```text
//!  k3s_config ──▶ options ──────────────────────────────────────────────▶ report
//!  files or cluster ──▶ site ──▶ validation, objects, traefik or built_in ──┘
//! ```
//!
//! Where Coracle has the code that decides, the check calls it: the configuration loader, the API's validation, the runtime's
//! handlers and the ingress controller's translation. Only Traefik's behaviour is modelled.

mod built_in;
mod cluster;
mod files;
mod gitops;
mod k3s_config;
mod network_policy;
mod objects;
mod options;
mod report;
mod restrictions;
mod routes;
mod site;
mod stand_ins;
#[cfg(test)]
mod tests;
mod traefik;
mod validation;

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand, ValueEnum};
use cli_base::{
    CliError,
    cluster::{ClusterOptions, ClusterSelector},
    output::{Format, print_hint, print_json, print_line},
};
use component_base::errors::printable;
use serde::Serialize;

use self::{
    k3s_config::K3sConfig,
    options::Configuration,
    report::{Findings, Report, Severity},
    site::Site,
    traefik::Installation,
};
use crate::HostError;

const K3S_KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";

/// The subcommands of `coracle migrate`.
#[derive(Debug, Subcommand)]
pub enum Migrate {
    /// Translate k3s's configuration, and list the objects that would behave differently. Changes nothing
    ///
    /// Exits with status 1 if an object would be rejected, or a route would not be served.
    Check(Check),
}

/// The arguments of `coracle migrate check`.
#[derive(Debug, Args)]
pub struct Check {
    /// Manifest files, or directories to search. Without any, the running cluster is read
    #[arg(value_name = "PATH", conflicts_with_all = ["kubeconfig", "context", "local"])]
    paths: Vec<PathBuf>,
    /// Configuration file of k3s, which is read with its drop-ins. Defaults to /etc/rancher/k3s/config.yaml if it exists
    #[arg(long, value_name = "FILE")]
    k3s_config: Option<PathBuf>,
    /// Ingress controller after the move. Defaults to traefik if the objects use it
    #[arg(long, value_enum, value_name = "CONTROLLER")]
    ingress: Option<Controller>,
    /// Also exit with status 1 if there are only warnings
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    cluster: ClusterSelector,
}

/// The controller that serves the routes after the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Controller {
    Traefik,
    BuiltIn,
}

/// The reason that the check could not run.
#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    /// A file that the command line names is unreadable.
    #[error("failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// k3s's configuration is not a YAML mapping.
    #[error("failed to parse {}: {reason}", path.display())]
    Parse { path: PathBuf, reason: String },
    /// API discovery failed.
    #[error("failed to read the cluster: {0}; select another with --kubeconfig, or pass a directory of manifests")]
    Cluster(Box<kube::Error>),
}

impl MigrateError {
    fn read(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Read { path, source }
    }
}

impl Migrate {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        let Self::Check(arguments) = self;
        let k3s = K3sConfig::load(arguments.k3s_config.as_deref())?;
        let mut findings = Findings::default();
        let site = if arguments.paths.is_empty() {
            let cluster = select_cluster(arguments.cluster);
            let client = cluster.client()?;
            print_hint(&format!("Reading {}", cluster.describe()?));
            cluster::read(&client, &mut findings).await?
        } else {
            files::read(&arguments.paths, &mut findings)?
        };

        let report = check(&k3s, site, arguments.ingress, findings).await?;
        if arguments.format.is_json() {
            print_json(&serde_json::json!(report));
        } else {
            report.to_string().lines().for_each(|line| print_line(&printable(line)));
        }

        let threshold = if arguments.strict { Severity::Warning } else { Severity::Error };
        if report.has(threshold) { Err(CliError::Exit(1).into()) } else { Ok(()) }
    }
}

/// Prefers k3s's kubeconfig to the defaults of other subcommands, which find a Coracle cluster on this host.
fn select_cluster(mut selector: ClusterSelector) -> ClusterOptions {
    let is_selected = selector.names_a_context() || selector.local || std::env::var_os("KUBECONFIG").is_some();
    if !is_selected && std::fs::File::open(K3S_KUBECONFIG).is_ok() {
        selector.kubeconfig = Some(K3S_KUBECONFIG.into());
    }
    ClusterOptions::new(selector, None)
}

async fn check(
    k3s: &K3sConfig,
    mut site: Site,
    requested: Option<Controller>,
    mut findings: Findings,
) -> Result<Report, HostError> {
    let installation = Installation::find(&site, k3s.disables("traefik"));
    if !site.is_cluster {
        site.objects.extend(installation.extra_objects());
    }

    let (ingress, ingress_reason) = match requested {
        Some(controller) => (controller, "--ingress selects it"),
        None if !traefik::is_used(&site) && !traefik::serves_an_ingress(&site, &installation) => {
            (Controller::BuiltIn, "no object uses Traefik")
        }
        None => (Controller::Traefik, "objects use Traefik; --ingress built-in checks the alternative"),
    };

    let mut options = Findings::default();
    let mut configuration = Configuration::translate(k3s, &mut options);
    match ingress {
        Controller::Traefik => {
            configuration.set("ingress-controller", &["false"]);
            traefik::check(&site, &installation, &configuration, &mut findings);
        }
        Controller::BuiltIn => built_in::check(&site, &mut configuration, &mut findings).await?,
    }
    validation::check(&site, &mut findings);
    objects::check(&site, &configuration, &mut findings);

    Ok(Report {
        ingress,
        ingress_reason,
        k3s_files: k3s.files.iter().map(|file| file.display().to_string()).collect(),
        configuration: configuration.finish(&mut options)?,
        options,
        objects: site.objects.len(),
        routes: site.objects.iter().filter(|object| routes::is_route(object)).count(),
        skipped: site.skipped,
        findings,
    })
}
