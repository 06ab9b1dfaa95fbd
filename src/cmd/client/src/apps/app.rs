//! What Deployments and Jobs have in common.

use std::{collections::BTreeMap, fmt::Debug};

use k8s_openapi::{
    NamespaceResourceScope,
    api::{apps::v1::Deployment, batch::v1::Job, core::v1::PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams, core::Selector};
use pod_annotations::sqlite;
use serde::de::DeserializeOwned;

use super::{AppError, data::Data};
use crate::CliError;

/// A Deployment or a Job.
pub struct App {
    pub namespace: String,
    pub name: String,
    /// Such as `2/3 ready` or `completed`.
    pub status: String,
    /// `None` for a Job.
    pub replicas: Option<Replicas>,
    pub uid: Option<String>,
    pub images: Vec<String>,
    pub pod_labels: BTreeMap<String, String>,
    pub data: Data,
    selector: LabelSelector,
}

/// The number of a Deployment's Pods.
#[derive(Clone, Copy)]
pub struct Replicas {
    pub desired: i32,
    pub ready: i32,
}

impl App {
    /// Gets the Deployment of that name, or else the Job.
    ///
    /// # Errors
    /// Fails if there is neither.
    pub async fn get(client: &Client, namespace: &str, name: &str) -> Result<Self, CliError> {
        if let Some(deployment) = Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await? {
            return Ok(deployment.into());
        }
        Self::get_job(client, namespace, name).await
    }

    /// Gets the app of a name that no Deployment has.
    ///
    /// # Errors
    /// Fails if no Job has it either.
    pub async fn get_job(client: &Client, namespace: &str, name: &str) -> Result<Self, CliError> {
        let job = Api::<Job>::namespaced(client.clone(), namespace).get_opt(name).await?;
        Ok(job.ok_or_else(|| AppError::NotFound { namespace: namespace.to_owned(), name: name.to_owned() })?.into())
    }

    /// Lists the apps of one namespace or of all, sorted by namespace and name.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn list(client: &Client, namespace: Option<&str>) -> Result<Vec<Self>, CliError> {
        let all = ListParams::default();
        let (deployments, jobs) =
            tokio::try_join!(list::<Deployment>(client, namespace, &all), list::<Job>(client, namespace, &all))?;
        let mut apps: Vec<Self> =
            deployments.into_iter().map(Self::from).chain(jobs.into_iter().map(Self::from)).collect();
        apps.sort_by(|left, right| (&left.namespace, &left.name).cmp(&(&right.namespace, &right.name)));
        Ok(apps)
    }

    /// Returns the selector of the app's Pods and ReplicaSets.
    ///
    /// # Errors
    /// Fails if the object has an invalid one.
    pub fn selector(&self) -> Result<Selector, CliError> {
        Selector::try_from(self.selector.clone()).map_err(|error| CliError::Rejected(error.to_string()))
    }

    fn new(
        metadata: ObjectMeta,
        workload: &str,
        status: String,
        selector: LabelSelector,
        template: PodTemplateSpec,
    ) -> Self {
        let data = Data::of(&template, workload);
        let containers = template.spec.unwrap_or_default().containers;
        Self {
            namespace: metadata.namespace.unwrap_or_default(),
            name: metadata.name.unwrap_or_default(),
            status,
            replicas: None,
            uid: metadata.uid,
            images: containers.into_iter().filter_map(|container| container.image).collect(),
            pod_labels: template.metadata.and_then(|metadata| metadata.labels).unwrap_or_default(),
            data,
            selector,
        }
    }
}

impl From<Deployment> for App {
    fn from(deployment: Deployment) -> Self {
        let workload = deployment.name_any();
        let spec = deployment.spec.unwrap_or_default();
        let status = deployment.status.unwrap_or_default();
        let updating = if status.updated_replicas < status.replicas { ", updating" } else { "" };
        let replicas = Replicas { desired: spec.replicas.unwrap_or(1), ready: status.ready_replicas.unwrap_or(0) };
        let status = format!("{}/{} ready{updating}", replicas.ready, replicas.desired);
        let app = Self::new(deployment.metadata, &workload, status, spec.selector, spec.template);
        Self { replicas: Some(replicas), ..app }
    }
}

impl From<Job> for App {
    fn from(job: Job) -> Self {
        let workload = job_workload(&job);
        let spec = job.spec.unwrap_or_default();
        let conditions = job.status.and_then(|status| status.conditions).unwrap_or_default();
        let status = conditions.iter().find_map(|condition| match (&*condition.type_, &*condition.status) {
            ("Complete", "True") => Some("completed"),
            ("Failed", "True") => Some("failed"),
            ("Suspended", "True") => Some("suspended"),
            _ => None,
        });
        Self::new(
            job.metadata,
            &workload,
            status.unwrap_or("running").to_owned(),
            spec.selector.unwrap_or_default(),
            spec.template,
        )
    }
}

/// Returns the name of a Job's replicated databases. Without the Job controller's record, only a scheduled Job has its
/// CronJob's.
fn job_workload(job: &Job) -> String {
    let name = job.name_any();
    let scheduled_by =
        name.rsplit_once('-').filter(|(_, minute)| minute.parse::<u64>().is_ok()).map(|(prefix, _)| prefix);
    let cron_job =
        job.owner_references().iter().map(|owner| &owner.name).find(|owner| scheduled_by == Some(owner.as_str()));
    job.annotations().get(sqlite::JOB_ANNOTATION).or(cron_job).unwrap_or(&name).clone()
}

/// Lists objects of one namespace, or of all.
///
/// # Errors
/// Fails if the request fails.
pub async fn list<K>(client: &Client, namespace: Option<&str>, parameters: &ListParams) -> kube::Result<Vec<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let api =
        namespace.map_or_else(|| Api::all(client.clone()), |namespace| Api::namespaced(client.clone(), namespace));
    Ok(api.list(parameters).await?.items)
}
