//! Changes an app's secrets, and replaces its Pods. A change that fails is undone.

use std::time::Duration;

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};

use super::{
    store::{Changes, Store, Write},
    template,
};
use crate::{AppClient, Error, Progress, Warning, app::App, update, workload::APP_LABEL};

/// The way in which an app gets new values.
#[derive(Clone, Copy)]
pub struct Restart {
    /// How long the release command and the new Pods may each take.
    pub timeout: Duration,
    /// Whether the release command runs first, because other secrets may select another database.
    pub runs_release_command: bool,
}

/// Returns the Pod template of the app's Deployment.
///
/// # Errors
/// Fails if another tool created the Deployment, and it does not read the Secret.
pub async fn deployed_template(app: &AppClient) -> Result<Option<PodTemplateSpec>, Error> {
    let Some(Deployment { metadata, spec, .. }) = app.api().get_opt(&app.name).await? else { return Ok(None) };

    let deployed = spec.unwrap_or_default().template;
    let is_app = metadata.labels.is_some_and(|labels| labels.contains_key(APP_LABEL));
    if !is_app && !template::is_attached(&deployed, &app.name) {
        return Err(Error::SecretUnused(app.name.clone()));
    }
    Ok(Some(deployed))
}

/// Replaces the Pods, unless they have the values of `write`, which has made `changes`. Returns the app if it was restarted. If the
/// future is dropped, the new values stay, because the rollout continues.
///
/// # Errors
/// Fails if the release command or the new Pods do, after undoing the write.
pub async fn roll_out(
    app: &AppClient,
    write: &Write,
    changes: &Changes,
    restart: Restart,
) -> Result<Option<App>, Error> {
    let AppClient { namespace, name, .. } = app;
    let store = Store(app);
    // Read after the write, so that a Deployment that is not found here starts with the new values.
    let Some(deployed) = deployed_template(app).await? else {
        app.report(Progress::SecretsStored { namespace: namespace.clone(), name: name.clone() });
        return store.finish(write).await.map(|()| None);
    };

    let overrides = template::overrides(&deployed, name, &write.names);
    if !write.is_pending() && overrides.is_empty() && template::is_attached(&deployed, name) {
        return Ok(None);
    }

    app.report(Progress::Restarting(name.clone()));
    let change = |new: &mut PodTemplateSpec| {
        template::attach_to_template(new, name);
        template::remove_overrides(new, name, &write.names);
    };
    let mut is_undone = false;
    let restarted = loop {
        // Restoring the template may start Pods, which must get the previous values.
        let before_undo = async {
            undo(app, write, changes).await;
            is_undone = true;
        };
        match update::roll(app, restart.timeout, restart.runs_release_command, change, before_undo).await {
            Ok(restarted) => break restarted,
            Err(error) if is_undone => return Err(error),
            // The other command's Pods may have started before the write. The next attempt waits for them first.
            Err(Error::Superseded(_)) => {}
            Err(error) => {
                undo(app, write, changes).await;
                return Err(error);
            }
        }
    };

    for variable in overrides {
        app.report(Warning::VariableReplaced(variable));
    }
    store.finish(write).await?;
    Ok(Some(restarted))
}

async fn undo(app: &AppClient, write: &Write, changes: &Changes) {
    if write.previous.is_empty() {
        app.report(Progress::SecretsUnchanged);
    } else if let Err(error) = Store(app).restore(write, changes).await {
        app.report(Warning::SecretsNotRestored(error));
    } else {
        app.report(Progress::SecretsRestored);
    }
}
