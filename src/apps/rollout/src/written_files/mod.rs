//! Guards the files that an app writes outside its volumes.
//!
//! The nodes keep a Pod's writable layer, and report the data in it. While there is any, no change replaces the Pods, because their
//! successors could run without it. [`keep`] moves the layer into a volume, which all later versions then mount at `/`.

mod layers;
pub mod links;
mod volume;

use std::time::Duration;

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};
use serde::Deserialize;
use serde_json::json;

pub use self::layers::{Layer, drop_layers, list, summary};
pub(crate) use self::volume::{carry_over, claim_of, find as find_claim};
use crate::{AppClient, Error, Progress, revisions, update, workload::Workload};

/// The reason that an app's files stop a change.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum FilesError {
    /// The app has data outside its volumes.
    #[error(
        "{name} has written files that are in no volume: {files}\n\
         To move them into one, run `coracle files keep {name} -n {namespace}`, and repeat this command. If they are disposable, list \
         them in `temporary` of coracle.toml and deploy"
    )]
    Unkept { namespace: String, name: String, files: String },
    /// One volume cannot take all layers.
    #[error(
        "the Pods of {name} have written different versions of a file, or are on several nodes; see `coracle files list {name} -n \
         {namespace}`, and select one with `coracle files keep {name} -n {namespace} --pod POD`"
    )]
    Ambiguous { namespace: String, name: String },
    /// A node with one of the app's Pods is up, but has not responded.
    #[error(
        "failed to check the files of {name}: {cause}\nRepeat this command when that node responds, or when its status is Unknown"
    )]
    Unknown { name: String, cause: String },
    /// The selected Pod has no layer with data.
    #[error("Pod {0} has no files; see `coracle files list`")]
    UnknownPod(String),
    /// A node has not responded to a change.
    #[error("{0}")]
    Node(String),
}

/// Gives a new version the app's volume at `/`, if the version names none. An app whose owner has asked to keep a file that is now in its
/// layer gets that volume first.
///
/// # Errors
/// Fails like [`keep`].
pub(crate) async fn attach(app: &AppClient, desired: &mut Deployment, timeout: Duration) -> Result<(), Error> {
    let Some(template) = revisions::template(desired).filter(|template| layers::is_observed(template)) else {
        return Ok(());
    };

    let mut claim = match claim_of(template) {
        Some(claim) => Some(claim.to_owned()),
        None => volume::find(app).await?,
    };
    // An app that saves a file by renaming another replaces its symlink.
    let linked = links::of(template);
    if claim.is_none() && !linked.is_empty() {
        let layers = list(app, Some(template)).await?;
        let current = current_template(app).await?.as_ref().map(links::of).unwrap_or_default();
        let mut paths = layers.iter().flat_map(|layer| &layer.paths);
        if paths.any(|path| linked.contains_key(path) && current.contains_key(path)) {
            claim = Some(move_into_volume(app, &layers, None, None, timeout).await?);
        }
    }

    if let Some(claim) = claim {
        volume::mount(desired, &app.name, &claim);
    }
    Ok(())
}

/// Like `attach`, for the Deployment of `workload`. It must precede the guards, which compare the volumes.
///
/// # Errors
/// Fails like [`keep`].
pub async fn attach_to_workload(app: &AppClient, workload: &mut Workload, timeout: Duration) -> Result<(), Error> {
    for object in workload.objects.iter_mut().filter(|object| object["kind"] == "Deployment") {
        let mut deployment = Deployment::deserialize(&*object).map_err(kube::Error::SerdeError)?;
        attach(app, &mut deployment, timeout).await?;
        *object = json!(deployment);
    }
    Ok(())
}

/// Fails if the app has data outside its volumes. If `desired` has a volume at `/`, the data is moved there instead.
///
/// # Errors
/// Fails with [`FilesError::Unkept`], or like [`keep`].
pub(crate) async fn check(app: &AppClient, desired: &Deployment, timeout: Duration) -> Result<(), Error> {
    let current = current_template(app).await?;
    let desired = revisions::template(desired);
    // The nodes have nothing to report for other apps. Layers beside a volume were left when it was created.
    if !current.iter().chain(desired).any(layers::is_observed) || current.as_ref().and_then(claim_of).is_some() {
        return Ok(());
    }

    let template = desired.filter(|desired| layers::is_observed(desired)).or(current.as_ref());
    let layers = layers::list_all_in_use(app, template).await?;
    if layers.is_empty() {
        return Ok(());
    }
    let Some(claim) = desired.and_then(claim_of) else {
        let AppClient { namespace, name, .. } = app;
        return Err(
            FilesError::Unkept { namespace: namespace.clone(), name: name.clone(), files: summary(&layers) }.into()
        );
    };
    move_into_volume(app, &layers, None, Some(claim), timeout).await.map(drop)
}

/// Like [`check`], for a change that keeps the app's volumes.
pub(crate) async fn check_deployed(app: &AppClient, timeout: Duration) -> Result<(), Error> {
    let Some(mut deployment) = app.api::<Deployment>().get_opt(&app.name).await? else { return Ok(()) };
    attach(app, &mut deployment, timeout).await?;
    check(app, &deployment, timeout).await
}

/// Returns the Pod template of the app's Deployment, if it has one.
///
/// # Errors
/// Fails if the request does.
pub async fn current_template(app: &AppClient) -> kube::Result<Option<PodTemplateSpec>> {
    let deployment = app.api::<Deployment>().get_opt(&app.name).await?;
    Ok(deployment.and_then(|deployment| deployment.spec).map(|spec| spec.template))
}

/// Moves the app's files into a volume at `/`, and returns the name of its claim. The Pods are stopped first. If the layers conflict,
/// that of `pod` is moved, and the others stay on their nodes.
///
/// # Errors
/// Fails if the layers conflict and `pod` is `None`, or if the new Pods do not become ready. Nothing is undone then, because the files
/// may have moved.
pub async fn keep(app: &AppClient, pod: Option<&str>, timeout: Duration) -> Result<String, Error> {
    let current = current_template(app).await?;
    let layers = list(app, current.as_ref()).await?;
    move_into_volume(app, &layers, pod, current.as_ref().and_then(claim_of), timeout).await
}

async fn move_into_volume(
    app: &AppClient,
    layers: &[Layer],
    pod: Option<&str>,
    claim: Option<&str>,
    timeout: Duration,
) -> Result<String, Error> {
    let first = match pod {
        Some(pod) => Some(layers::prefer(app, layers, pod).await?),
        None if layers::can_merge(layers) => layers.first(),
        None => return Err(FilesError::Ambiguous { namespace: app.namespace.clone(), name: app.name.clone() }.into()),
    };

    let bytes = layers.iter().map(|layer| layer.bytes).fold(0, u64::saturating_add);
    let claim = volume::create(app, claim, first.map(|layer| layer.node.as_str()), bytes).await?;
    app.report(Progress::KeepingFiles { name: app.name.clone(), claim: claim.clone() });

    if let Some(mut deployment) = app.api::<Deployment>().get_opt(&app.name).await? {
        // A node adopts the layers when it starts a container with the volume.
        volume::mount(&mut deployment, &app.name, &claim);
        if !layers.is_empty() {
            revisions::restart(&mut deployment.spec.get_or_insert_default().template);
        }
        Box::pin(update::replace_without_undo(app, deployment, timeout)).await?;
    }
    Ok(claim)
}
