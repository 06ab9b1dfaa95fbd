//! Image volumes. The kubelet only specifies them, and the runtime mounts them.

use cri::{labels, v1};
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};

use super::{
    PodVolumes,
    mounts::{container_path, sub_path},
};
use crate::{images::Images, pod::traits::PodExt};

/// Returns the image volumes that `container` mounts.
pub fn image_volumes<'a>(pod: &'a Pod, container: &'a Container) -> impl Iterator<Item = &'a ImageVolumeSource> {
    let volumes = pod.pod_spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let is_mounted = |name: &str| container.volume_mounts.iter().flatten().any(|mount| mount.name == name);
    volumes.iter().filter(move |volume| is_mounted(&volume.name)).filter_map(|volume| volume.image.as_ref())
}

/// Builds the CRI mounts for image volumes, whose images were pulled together with the container's.
///
/// # Errors
/// Fails if an image has been removed since, or if a `subPathExpr` cannot be expanded.
pub async fn image_mounts(
    images: &Images,
    container: &Container,
    volumes: &PodVolumes,
    environment: &[(String, String)],
) -> Result<Vec<v1::Mount>, String> {
    let mut mounts = Vec::new();
    for mount in container.volume_mounts.iter().flatten() {
        let Some(reference) = volumes.images.get(&mount.name) else { continue };
        let part =
            Some(sub_path(mount, environment).map_err(|error| error.to_string())?).filter(|path| !path.is_empty());
        let image = v1::ImageSpec {
            image: images.id_of(reference).await?,
            user_specified_image: reference.clone(),
            annotations: part.map(|path| (labels::IMAGE_SUB_PATH.to_owned(), path)).into_iter().collect(),
            ..Default::default()
        };

        mounts.push(v1::Mount {
            container_path: container_path(mount),
            readonly: true,
            image: Some(image),
            ..Default::default()
        });
    }

    Ok(mounts)
}
