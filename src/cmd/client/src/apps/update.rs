//! `coracle scale` and `coracle rollback`.

use std::{collections::BTreeSet, time::Duration};

use api_client::Reflector;
use clap::Args;
use futures::StreamExt;
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::Pod,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    runtime::watcher,
};
use serde_json::{Value, json};

use super::{
    AppError, Target,
    app::{self, App},
    urls::Routes,
};
use crate::{
    CliError, brokers,
    output::{print_hint, print_line, printable},
    run::{RunError, template_removals},
};

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

/// Arguments of a command that changes a Deployment.
#[derive(Debug, Args)]
pub struct Update {
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle scale`.
#[derive(Debug, Args)]
pub struct Scale {
    #[command(flatten)]
    update: Update,
    /// Number of Pods
    replicas: u16,
}

impl Scale {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let (client, app, _) = self.update.get().await?;
        self.update.apply(&client, app, json!({"replicas": self.replicas})).await
    }
}

impl Update {
    pub(super) async fn roll_back(self) -> Result<(), CliError> {
        let (client, app, deployment) = self.get().await?;
        let selected = ListParams::default().labels_from(&app.selector()?);
        let mut sets: Vec<ReplicaSet> = app::list(&client, Some(&app.namespace), &selected).await?;
        sets.retain(|set| {
            set.owner_references().iter().any(|owner| Some(&owner.uid) == deployment.metadata.uid.as_ref())
        });
        sets.sort_by_key(|set| set.annotations().get(REVISION_ANNOTATION).and_then(|text| text.parse::<u64>().ok()));

        let previous = sets.into_iter().nth_back(1).and_then(|set| set.spec?.template);
        let mut template = previous.ok_or_else(|| AppError::NoEarlierRevision(app.name.clone()))?;
        template.metadata.get_or_insert_default().labels.get_or_insert_default().remove("pod-template-hash");
        let removals = template_removals(&deployment.spec.unwrap_or_default().template, &template, &app.name);
        for removal in &removals {
            print_hint(&printable(&format!("warning: this rollback {removal}")));
        }
        if !removals.is_empty() {
            print_hint("The options are those of `coracle run`. A second rollback also undoes this");
        }

        let mut template = json!(template);
        template["$patch"] = "replace".into();
        self.apply(&client, app, json!({"template": template})).await
    }

    async fn get(&self) -> Result<(Client, App, Deployment), CliError> {
        let Target { name, scope } = &self.target;
        let client = scope.cluster.client()?;
        let namespace = scope.namespace();
        let Some(deployment) = Api::<Deployment>::namespaced(client.clone(), &namespace).get_opt(name).await? else {
            return Err(AppError::IsJob(App::get_job(&client, &namespace, name).await?.name).into());
        };

        let app = App::from(deployment.clone());
        if let Some(owner) = deployment.owner_references().iter().find(|owner| owner.controller == Some(true)) {
            return Err(AppError::Controlled { name: app.name, owner: format!("{} {}", owner.kind, owner.name) }.into());
        }
        Ok((client, app, deployment))
    }

    /// Patches the spec, waits for the rollout, and prints the result.
    async fn apply(&self, client: &Client, App { namespace, name, .. }: App, spec: Value) -> Result<(), CliError> {
        let api = Api::<Deployment>::namespaced(client.clone(), &namespace);
        let patched = api.patch(&name, &PatchParams::default(), &Patch::Strategic(json!({"spec": spec}))).await?;
        let generation = patched.metadata.generation;

        let by_name = watcher::Config::default().fields(&format!("metadata.name={name}"));
        let reflector = Reflector::new(api, by_name, move |deployment| {
            is_complete(&deployment, generation).then(|| Deployment::clone(&deployment))
        });
        let limit = Duration::from_secs(self.timeout.into());
        let Ok(Some(deployment)) = tokio::time::timeout(limit, reflector.into_applied().next()).await else {
            return Err(RunError::RolloutTimeout { namespace, name, seconds: self.timeout }.into());
        };

        let app = App::from(deployment);
        print_line(&format!("{name}: {}", app.status));
        Routes::read(client, Some(&namespace)).await?.urls(&app).iter().for_each(|url| print_line(url));

        // The change has been made, also for a user who may not list Pods.
        let selected = ListParams::default().labels_from(&app.selector()?);
        let pods: Vec<Pod> = app::list(client, Some(&namespace), &selected).await.unwrap_or_default();
        let current = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
        for (reason, message) in current.filter_map(brokers::warning).collect::<BTreeSet<_>>() {
            print_hint(&printable(&format!("warning: {reason}: {message}")));
        }
        Ok(())
    }
}

fn is_complete(deployment: &Deployment, generation: Option<i64>) -> bool {
    let Some((spec, status)) = deployment.spec.as_ref().zip(deployment.status.as_ref()) else { return false };
    let counts = [status.replicas, status.updated_replicas, status.available_replicas];
    status.observed_generation >= generation
        && counts.iter().all(|count| count.unwrap_or(0) == spec.replicas.unwrap_or(1))
}
