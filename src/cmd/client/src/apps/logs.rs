//! `coracle logs`: the logs of every container of an app's Pods.

use std::collections::HashSet;

use api_client::Reflector;
use clap::Args;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, ResourceExt,
    api::{ListParams, LogParams},
    runtime::watcher,
};

use super::Target;
use crate::{CliError, output::print_hint, run::copy_log};

/// Arguments of `coracle logs`.
#[derive(Debug, Args)]
pub struct Logs {
    /// Keep printing new lines, including those of Pods that start later
    #[arg(short, long)]
    follow: bool,
    /// Number of earlier lines of each container. Defaults to all
    #[arg(long, value_name = "COUNT")]
    tail: Option<u32>,
    #[command(flatten)]
    target: Target,
}

/// One run of a container.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Source {
    pod: String,
    container: String,
    restart_count: i32,
    prefix: String,
}

impl Logs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let (client, app) = self.target.get().await?;
        let api = Api::<Pod>::namespaced(client, &app.namespace);
        let selector = app.selector()?;
        let parameters =
            LogParams { follow: self.follow, tail_lines: self.tail.map(i64::from), ..LogParams::default() };

        let started: Vec<_> =
            api.list(&ListParams::default().labels_from(&selector)).await?.iter().flat_map(sources).collect();
        if started.is_empty() {
            print_hint(&format!("No container has started; see `coracle status {} -n {}`", app.name, app.namespace));
        }
        if !self.follow {
            let mut is_complete = true;
            for source in started {
                is_complete &= source.print(api.clone(), parameters.clone()).await;
            }
            return if is_complete { Ok(()) } else { Err(CliError::Exit(1)) };
        }

        let config = watcher::Config::default().labels_from(&selector);
        let mut updates = Reflector::new(api.clone(), config, |pod| Some(sources(&pod))).into_applied();
        let mut followed = HashSet::new();
        while let Some(sources) = updates.next().await {
            for source in sources.into_iter().filter(|source| followed.insert(source.clone())) {
                tokio::spawn(source.print(api.clone(), parameters.clone()));
            }
        }
        Ok(())
    }
}

impl Source {
    /// Returns whether it succeeded. One unreachable node must not hide the other replicas.
    async fn print(self, api: Api<Pod>, parameters: LogParams) -> bool {
        let parameters = LogParams { container: Some(self.container), ..parameters };
        let copied = copy_log(&api, &self.pod, &parameters, &self.prefix).await;
        copied
            .inspect_err(|error| print_hint(&format!("warning: failed to read the log of {}: {error}", self.pod)))
            .is_ok()
    }
}

/// Lists the containers that have a log.
fn sources(pod: &Pod) -> Vec<Source> {
    let lists = pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    let containers: Vec<_> = lists.flatten().flatten().collect();
    let name = pod.name_any();

    let started = containers.iter().filter(|container| container.container_id.is_some());
    started
        .map(|container| Source {
            pod: name.clone(),
            container: container.name.clone(),
            restart_count: container.restart_count,
            prefix: if containers.len() == 1 { format!("[{name}] ") } else { format!("[{name}/{}] ", container.name) },
        })
        .collect()
}
