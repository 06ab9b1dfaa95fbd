//! Installs the release of Coracle that a channel names, with the cluster's rolling upgrade. Each host verifies it with its own keys.
//!
//! The upgrade restarts this server. The next leader finds the request by its ID, and goes on waiting.

use std::pin::pin;

use http::Request;
use serde_json::Value;
use tower::BoxError;
use upgrade::{Host, HostState, InventoryWatch, Phase, Rollout, Spec, host_state};

use crate::{Site, records::Version};

/// Returns once all hosts that are online run the release. `object` is from [`fleet::artifact::release`], and so is `previous`,
/// the channel's last release.
pub async fn install(
    site: &Site,
    channel: &str,
    version: &Version,
    object: &Value,
    previous: Option<&Value>,
    on_progress: impl Fn(&str),
) -> Result<(), BoxError> {
    let parse = |object: &Value| serde_json::from_value::<Spec>(object["spec"]["upgrade"].clone());
    let previous = previous.and_then(|object| parse(object).ok());
    let spec = parse(object)?;
    let mut spec = Spec { id: format!("{}{} {}", id_prefix(channel), version.digest, version.retry), ..spec };

    let mut watch = pin!(InventoryWatch::new(&site.client));
    let mut is_requested = Rollout::get(&site.client).await?.spec.is_some_and(|current| current.id == spec.id);
    let mut was_seen = false;
    loop {
        watch.changed().await;
        let Some(inventory) = watch.get(&site.store.members()) else { continue };

        if !std::mem::replace(&mut is_requested, true) {
            // A rollback may undo what the channel has installed, but no upgrade on site. Any other release skips a newer host.
            if let Some(previous) = previous.as_ref().filter(|it| it.release.version() > spec.release.version()) {
                if let Some(host) =
                    inventory.hosts.iter().find(|host| !spec.allow_downgrade && is_newer(host, previous))
                {
                    let fix = "publish the release with --allow-downgrade";
                    return Err(format!("{} has been upgraded on site; {fix}", host.name).into());
                }
                spec.allow_downgrade = true;
            }

            // The upgrade would skip such a server, and still complete.
            let mut servers = inventory.hosts.iter().filter(|host| host.is_server());
            if let Some(host) =
                servers.find(|host| matches!(host_state(host, &spec), HostState::Disabled | HostState::NoPackage))
            {
                return Err(format!("server {} cannot be upgraded: {}", host.name, host_state(host, &spec)).into());
            }
            save_snapshot(site).await?;
            Rollout::request(&site.client, Some(&spec)).await?;
        }

        let is_current = inventory.rollout.spec.is_some_and(|current| current.id == spec.id);
        if std::mem::replace(&mut was_seen, is_current) && !is_current {
            return Err("the upgrade was cancelled or replaced on site".into());
        }
        let Some(status) = inventory.rollout.status.filter(|status| status.id == spec.id) else { continue };
        match status.phase {
            Phase::Complete | Phase::Pending => return Ok(()),
            Phase::Failed => return Err(format!("the upgrade has stopped: {}", status.message).into()),
            Phase::Progressing | Phase::Waiting => on_progress(&status.message),
        }
    }
}

/// Stops an upgrade that the channel has requested.
pub async fn cancel(site: &Site, channel: &str) -> kube::Result<()> {
    let rollout = Rollout::get(&site.client).await?;
    if rollout.active_spec().is_some_and(|spec| spec.id.starts_with(&id_prefix(channel))) {
        Rollout::request(&site.client, None).await?;
    }
    Ok(())
}

fn is_newer(host: &Host, spec: &Spec) -> bool {
    let report = host.report.as_ref();
    report.is_some_and(|report| {
        spec.release.package_for(&report.architecture).is_some_and(|it| it.version < report.version)
    })
}

fn id_prefix(channel: &str) -> String {
    format!("channel {channel} ")
}

async fn save_snapshot(site: &Site) -> Result<(), BoxError> {
    let request = Request::post(backup::ON_SITE_PATH).body(Vec::new())?;
    let path = site.client.request::<Result<String, String>>(request).await?;
    let path = path.map_err(|cause| format!("failed to save a snapshot before the upgrade: {cause}"))?;
    tracing::info!(path, "saved a snapshot before the upgrade");
    Ok(())
}
