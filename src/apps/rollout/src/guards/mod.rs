//! The checks of a new version against the app that is deployed. They change nothing.

pub mod foreign_fields;
pub(crate) mod hosts;
pub mod removals;

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};

use crate::{
    AppClient, Error,
    objects::{Deployed, Objects},
    secret,
    workload::Workload,
};

/// The effect of a version that has passed the checks.
pub struct Review {
    /// The settings that the version takes from the app, as verb phrases.
    pub removals: Vec<String>,
    /// Whether the app would no longer reach some of its data.
    pub leaves_data: bool,
    /// `None` for a Job. An update has the API server's defaults, so that its template compares equal to a stored one.
    pub(crate) deployment: Option<Deployment>,
    /// The template that the Deployment has had so far.
    pub(crate) previous: Option<PodTemplateSpec>,
}

/// Compares `workload` with the app's objects.
///
/// # Errors
/// Fails if another app has one of its hosts, a variable would hide a secret, another tool owns one of its objects, or the API
/// server would reject an update.
pub async fn review(app: &AppClient, deployed: &Deployed, workload: &Workload) -> Result<Review, Error> {
    hosts::check(app, &workload.hosts).await?;
    secret::check_overrides(app, &workload.objects).await?;

    let before = deployed.snapshot();
    let after = Objects::new(app).preview(deployed, workload).await?;
    Ok(Review {
        removals: removals::between(&before, &after, &app.name, workload.explicit),
        leaves_data: removals::leaves_data(&before, &after, &app.name),
        deployment: after.get("Deployment", ""),
        previous: before.get("Deployment", "/spec/template"),
    })
}
