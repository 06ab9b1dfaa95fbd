//! The checks of a new version against the app that is deployed. They change nothing.

pub(crate) mod data;
pub mod foreign_fields;
pub(crate) mod hosts;
pub mod removals;

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};

use self::removals::Snapshot;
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
    /// The results of [`review`] and [`removals::exposures`].
    pub risks: Vec<String>,
    /// `None` for a Job. An update has the API server's defaults, so that its template compares equal to a stored one.
    pub(crate) deployment: Option<Deployment>,
    /// The template that the Deployment has had so far.
    pub(crate) previous: Option<PodTemplateSpec>,
}

/// Checks the effect on `app` of replacing the objects `before` with `after`, for a deployment, a rollback or a site. Both may have
/// other apps too. Returns the risks to the app's data as verb phrases. The change must not start until the user has accepted them.
///
/// # Errors
/// Fails if a variable would hide a secret, or another app has one of its hosts.
pub async fn review(app: &AppClient, before: &Snapshot, after: &Snapshot) -> Result<Vec<String>, Error> {
    let old = before.apps(&app.namespace).find(|old| old.name == app.name);
    let new = after.apps(&app.namespace).find(|new| new.name == app.name);
    if let Some(new) = &new {
        secret::check_overrides(app, &new.template).await?;
    }

    let mut risks = Vec::new();
    match (old, new) {
        (Some(old), Some(new)) => {
            risks.extend(removals::data_left(&old.template, &new.template, &app.name));
            risks.extend(data::dropped_migrations(app, &old.template, &new.template, after).await?);
        }
        (Some(old), None) => risks.extend(data::abandoned(app, &old.data, after).await),
        (None, _) => {}
    }

    hosts::check_change(app, before, after).await?;
    Ok(risks)
}

impl Review {
    /// Compares `workload` with the app's objects.
    ///
    /// # Errors
    /// Fails like [`review`], and if another tool owns one of its objects or the API server would reject an update.
    pub async fn of(app: &AppClient, deployed: &Deployed, workload: &Workload) -> Result<Self, Error> {
        let before = deployed.snapshot();
        let mut after = Objects::new(app).preview(deployed, workload).await?;
        after.0.extend(workload.objects.iter().filter(|object| object["kind"] == "ConfigMap").cloned());

        let mut risks = review(app, &before, &after).await?;
        risks.extend(removals::exposures(&before, &after, &app.name, workload.explicit));

        Ok(Self {
            risks,
            removals: removals::between(&before, &after, &app.name, workload.explicit),
            deployment: after.get("Deployment", ""),
            previous: before.get("Deployment", "/spec/template"),
        })
    }
}
