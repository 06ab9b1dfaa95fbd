//! `projected` volumes, which combine ConfigMaps, Secrets, the downward API and service account tokens.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ProjectedVolumeSource};
use kubelet_base::{NodeContext, objects::PodObjects};

use super::{
    SetupError,
    ownership::Owners,
    payload::{self, File, Payload},
};

/// Returns the files of all projections. Tokens are left out without `renew_at`, which receives their earliest renewal.
pub(super) async fn files(
    node: &NodeContext,
    pod: &Pod,
    source: &ProjectedVolumeSource,
    objects: &PodObjects,
    mut renew_at: Option<&mut Option<Timestamp>>,
) -> Result<Payload, SetupError> {
    let mode = payload::mode(source.default_mode);
    let mut files = Payload::new();

    for projection in source.sources.iter().flatten() {
        if let Some(projection) = &projection.config_map {
            let optional = projection.optional.unwrap_or(false);
            files.extend(payload::config_map(objects, &projection.name, optional, projection.items.as_deref(), mode)?);
        } else if let Some(projection) = &projection.secret {
            let optional = projection.optional.unwrap_or(false);
            files.extend(payload::secret(objects, &projection.name, optional, projection.items.as_deref(), mode)?);
        } else if let Some(projection) = &projection.downward_api {
            files.extend(payload::downward(pod, projection.items.as_deref().unwrap_or_default(), &node.info, mode)?);
        } else if let Some(projection) = &projection.service_account_token {
            let Some(renew_at) = renew_at.as_deref_mut() else { continue };
            let token = Box::pin(node.tokens.get(pod, projection.audience.as_deref(), projection.expiration_seconds))
                .await
                .map_err(SetupError::Token)?;
            *renew_at = Some(renew_at.map_or(token.renew_at, |known| known.min(token.renew_at)));

            // As upstream, restrict the token's mode if its user or group is known.
            let owners = Owners::applicable(pod);
            let mode = if owners == Owners::default() { mode } else { 0o600 };
            files.insert(projection.path.clone(), File { data: token.token.into_bytes(), mode, owner: owners.user });
        } else {
            return Err(SetupError::Unsupported("this projected source"));
        }
    }

    Ok(files)
}
