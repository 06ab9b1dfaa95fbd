//! Image volumes. The kubelet only specifies them, and the runtime mounts them.

use cri::{labels, v1};
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod, Volume};
use kubelet_base::volume_source::{VolumeSource, specified};
use kubelet_volumes::{MountError, PodVolumes, container_path, sub_path};

use crate::images::{ImageIdError, Images};

/// An error building the mount of an image volume.
#[derive(Debug, thiserror::Error)]
pub enum ImageMountError {
    #[error(transparent)]
    SubPath(#[from] MountError),
    #[error(transparent)]
    Image(#[from] ImageIdError),
}

/// Returns the Pod's image volumes.
pub fn image_sources(pod: &Pod) -> impl Iterator<Item = &ImageVolumeSource> {
    specified(pod).iter().filter_map(image_source)
}

/// Returns the image volumes that `container` mounts.
pub fn image_volumes<'a>(pod: &'a Pod, container: &'a Container) -> impl Iterator<Item = &'a ImageVolumeSource> {
    let is_mounted = |name: &str| container.volume_mounts.iter().flatten().any(|mount| mount.name == name);
    specified(pod).iter().filter(move |volume| is_mounted(&volume.name)).filter_map(image_source)
}

fn image_source(volume: &Volume) -> Option<&ImageVolumeSource> {
    match VolumeSource::of(volume) {
        VolumeSource::Image(source) => Some(source),
        _ => None,
    }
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
) -> Result<Vec<v1::Mount>, ImageMountError> {
    let mut mounts = Vec::new();
    for mount in container.volume_mounts.iter().flatten() {
        let Some(reference) = volumes.images.get(&mount.name) else { continue };
        let part = Some(sub_path(mount, environment)?).filter(|path| !path.is_empty());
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
