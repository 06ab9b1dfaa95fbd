//! A common view of Deployments, StatefulSets, DaemonSets and Jobs: their health, routes and data.

pub mod data;
pub mod health;
pub mod inventory;
pub mod locate;
mod routes;
pub mod status;
mod warnings;

use std::{collections::BTreeMap, fmt::Debug};

use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::{DaemonSet, Deployment, StatefulSet},
        batch::v1::{CronJob, Job},
        core::v1::{PersistentVolumeClaimVolumeSource, PodTemplateSpec, Volume},
    },
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams, core::Selector};
use pod_annotations::sqlite;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

pub use self::routes::Routes;
pub(crate) use self::warnings::REQUESTS_FAILED;
use self::{data::Data, health::Summary, routes::unless_forbidden};
use crate::{Error, task};

/// A workload.
pub struct App {
    /// The kind of its object.
    pub kind: &'static str,
    /// The namespace of its object.
    pub namespace: String,
    /// The name of its object.
    pub name: String,
    /// Such as `2/3 ready` or `completed`.
    pub status: String,
    /// `None` for a Job.
    pub replicas: Option<Replicas>,
    /// The UID of its object.
    pub uid: Option<String>,
    /// The image of each container.
    pub images: Vec<String>,
    /// The labels of `template`.
    pub pod_labels: BTreeMap<String, String>,
    /// The template of its Pods.
    pub template: PodTemplateSpec,
    /// The locations of its data.
    pub data: Data,
    selector: LabelSelector,
    summary: Summary,
}

/// The number of a workload's Pods.
#[derive(Clone, Copy)]
pub struct Replicas {
    /// As in its spec.
    pub desired: i32,
    /// As in its status.
    pub ready: i32,
}

impl App {
    /// Gets the Deployment of that name, or else another workload.
    ///
    /// # Errors
    /// Fails if there is none.
    pub async fn get(client: &Client, namespace: &str, name: &str) -> Result<Self, Error> {
        if let Some(deployment) = Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await? {
            return Ok(deployment.into());
        }
        if let Some(job) = Api::<Job>::namespaced(client.clone(), namespace).get_opt(name).await? {
            return Ok(job.into());
        }

        let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
        let app = Self::list_sets(client, Some(namespace), &by_name).await?.into_iter().next();
        app.ok_or_else(|| Error::NotFound { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// Gets a workload or a CronJob of a known kind.
    ///
    /// # Errors
    /// Fails if there is none.
    pub async fn get_of_kind(client: &Client, kind: &str, namespace: &str, name: &str) -> Result<Self, Error> {
        async fn get<K>(client: &Client, namespace: &str, name: &str) -> kube::Result<Option<App>>
        where
            K: api_client::Object<Scope = NamespaceResourceScope> + Debug + Into<App>,
        {
            Ok(Api::<K>::namespaced(client.clone(), namespace).get_opt(name).await?.map(K::into))
        }

        let app = match kind {
            "Deployment" => get::<Deployment>(client, namespace, name).await?,
            "StatefulSet" => get::<StatefulSet>(client, namespace, name).await?,
            "DaemonSet" => get::<DaemonSet>(client, namespace, name).await?,
            "Job" => get::<Job>(client, namespace, name).await?,
            "CronJob" => get::<CronJob>(client, namespace, name).await?,
            _ => None,
        };
        app.ok_or_else(|| Error::NotFound { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// Lists the apps of one namespace or of all, sorted by namespace and name. The Job of a task is no app.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn list(client: &Client, namespace: Option<&str>) -> Result<Vec<Self>, Error> {
        let all = ListParams::default();
        let without_tasks = ListParams::default().labels(&format!("!{}", task::job::LABEL));
        let (deployments, jobs, mut apps) = tokio::try_join!(
            list::<Deployment>(client, namespace, &all),
            list::<Job>(client, namespace, &without_tasks),
            Self::list_sets(client, namespace, &all),
        )?;

        apps.extend(deployments.into_iter().map(Self::from));
        apps.extend(jobs.into_iter().map(Self::from));
        apps.sort_by(|left, right| (&left.namespace, &left.name).cmp(&(&right.namespace, &right.name)));
        Ok(apps)
    }

    /// Lists StatefulSets and DaemonSets. A role that only deploys apps has no access to them.
    async fn list_sets(client: &Client, namespace: Option<&str>, parameters: &ListParams) -> kube::Result<Vec<Self>> {
        let (stateful, daemons) = tokio::join!(
            list::<StatefulSet>(client, namespace, parameters),
            list::<DaemonSet>(client, namespace, parameters),
        );
        let stateful = unless_forbidden(stateful)?.into_iter().map(Self::from);
        Ok(stateful.chain(unless_forbidden(daemons)?.into_iter().map(Self::from)).collect())
    }

    /// Returns `None` unless `object` is a valid workload or CronJob.
    pub fn from_object(object: &Value) -> Option<Self> {
        match object["kind"].as_str()? {
            "Deployment" => Deployment::deserialize(object).ok().map(Self::from),
            "StatefulSet" => StatefulSet::deserialize(object).ok().map(Self::from),
            "DaemonSet" => DaemonSet::deserialize(object).ok().map(Self::from),
            "Job" => Job::deserialize(object).ok().map(Self::from),
            "CronJob" => CronJob::deserialize(object).ok().map(Self::from),
            _ => None,
        }
    }

    /// Returns the selector of the app's Pods and ReplicaSets.
    ///
    /// # Errors
    /// Fails if the object has an invalid one.
    pub fn selector(&self) -> Result<Selector, Error> {
        Ok(Selector::try_from(self.selector.clone())?)
    }

    fn new(
        kind: &'static str,
        summary: Summary,
        metadata: ObjectMeta,
        selector: LabelSelector,
        template: PodTemplateSpec,
    ) -> Self {
        let name = metadata.name.unwrap_or_default();
        let containers = template.spec.iter().flat_map(|spec| &spec.containers);
        Self {
            kind,
            namespace: metadata.namespace.unwrap_or_default(),
            status: String::new(),
            replicas: None,
            uid: metadata.uid,
            images: containers.filter_map(|container| container.image.clone()).collect(),
            pod_labels: template.metadata.as_ref().and_then(|metadata| metadata.labels.clone()).unwrap_or_default(),
            data: Data::of(&template, &name),
            name,
            template,
            selector,
            summary,
        }
    }

    fn with_replicas(self, replicas: Replicas, is_updating: bool) -> Self {
        let updating = if is_updating { ", updating" } else { "" };
        let status = format!("{}/{} ready{updating}", replicas.ready, replicas.desired);
        Self { status, replicas: Some(replicas), ..self }
    }
}

impl From<Deployment> for App {
    fn from(deployment: Deployment) -> Self {
        let summary = Summary::from(&deployment);
        let spec = deployment.spec.unwrap_or_default();
        let status = deployment.status.unwrap_or_default();
        let replicas = Replicas { desired: spec.replicas.unwrap_or(1), ready: status.ready_replicas.unwrap_or(0) };
        Self::new("Deployment", summary, deployment.metadata, spec.selector, spec.template)
            .with_replicas(replicas, status.updated_replicas < status.replicas)
    }
}

impl From<StatefulSet> for App {
    fn from(set: StatefulSet) -> Self {
        let summary = Summary::from(&set);
        let mut spec = set.spec.unwrap_or_default();
        let status = set.status.unwrap_or_default();
        let replicas = Replicas { desired: spec.replicas.unwrap_or(1), ready: status.ready_replicas.unwrap_or(0) };

        // The controller adds these volumes, with each Pod's ordinal in place of the asterisk.
        let volumes = spec.template.spec.get_or_insert_default().volumes.get_or_insert_default();
        for name in spec.volume_claim_templates.iter().flatten().map(ResourceExt::name_any) {
            let claim_name = format!("{name}-{}-*", set.metadata.name.as_deref().unwrap_or_default());
            let claim = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
            volumes.push(Volume { name, persistent_volume_claim: Some(claim), ..Volume::default() });
        }
        Self::new("StatefulSet", summary, set.metadata, spec.selector, spec.template)
            .with_replicas(replicas, status.updated_replicas.unwrap_or(0) < status.replicas)
    }
}

impl From<DaemonSet> for App {
    fn from(set: DaemonSet) -> Self {
        let summary = Summary::from(&set);
        let spec = set.spec.unwrap_or_default();
        let status = set.status.unwrap_or_default();
        let replicas = Replicas { desired: status.desired_number_scheduled, ready: status.number_ready };
        Self::new("DaemonSet", summary, set.metadata, spec.selector, spec.template)
            .with_replicas(replicas, status.updated_number_scheduled.unwrap_or(0) < status.current_number_scheduled)
    }
}

impl From<Job> for App {
    fn from(job: Job) -> Self {
        let summary = Summary::from(&job);
        let workload = job_workload(&job);
        let spec = job.spec.unwrap_or_default();
        let conditions = job.status.and_then(|status| status.conditions).unwrap_or_default();
        let status = conditions.iter().find_map(|condition| match (&*condition.type_, &*condition.status) {
            ("Complete", "True") => Some("completed"),
            ("Failed", "True") => Some("failed"),
            ("Suspended", "True") => Some("suspended"),
            _ => None,
        });
        let app = Self::new("Job", summary, job.metadata, spec.selector.unwrap_or_default(), spec.template);
        Self { status: status.unwrap_or("running").to_owned(), data: Data::of(&app.template, &workload), ..app }
    }
}

/// It has no selector, so its selector matches all Pods.
impl From<CronJob> for App {
    fn from(cron_job: CronJob) -> Self {
        let summary = Summary::from(&cron_job);
        let CronJob { metadata, spec, .. } = cron_job;
        let template = spec.job_template.spec.unwrap_or_default().template;
        let app = Self::new("CronJob", summary, metadata, LabelSelector::default(), template);
        Self { status: format!("runs at {}", spec.schedule), ..app }
    }
}

/// Returns the name of a Job's replicated databases, as the nodes derive it.
fn job_workload(job: &Job) -> String {
    let name = job.name_any();
    let inferred = job.creation_timestamp().and_then(|time| sqlite::cron_job_name(&name, time.0.as_second()));
    job.annotations().get(sqlite::JOB_ANNOTATION).map(String::as_str).or(inferred).unwrap_or(&name).to_owned()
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
