//! The node's `status.images`, which the scheduler uses for image locality.

use component_helpers::cluster_registry::NamespacedRepository;
use cri::v1;
use k8s_openapi::api::core::v1::ContainerImage;

/// The upstream default of `nodeStatusMaxImages`.
const IMAGES_MAX: usize = 50;
/// Maximum number of names per image.
const NAMES_MAX: usize = 5;

/// Lists the runtime's largest images. The users of all namespaces read Nodes, so a namespace's repositories are left out.
pub(super) async fn list(client: &cri::Clients) -> Result<Vec<ContainerImage>, tonic::Status> {
    let images = client.images.clone().list_images(v1::ListImagesRequest { filter: None }).await?;
    Ok(largest(images.into_inner().images))
}

fn largest(mut images: Vec<v1::Image>) -> Vec<ContainerImage> {
    images.sort_by(|one, other| other.size.cmp(&one.size).then_with(|| one.id.cmp(&other.id)));
    let images = images.into_iter().filter_map(|image| {
        let names = image.repo_digests.into_iter().chain(image.repo_tags);
        let names: Vec<_> = names.filter(|name| NamespacedRepository::of(name).is_none()).take(NAMES_MAX).collect();
        (!names.is_empty()).then(|| ContainerImage { names: Some(names), size_bytes: i64::try_from(image.size).ok() })
    });
    images.take(IMAGES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_images_are_reported_with_limited_names() {
        let image = |number: u64| v1::Image {
            id: format!("image-{number}"),
            repo_tags: (0..9).map(|tag| format!("app:{tag}")).collect(),
            repo_digests: vec![format!("app@sha256:{number}")],
            size: number,
            ..Default::default()
        };
        let reported = largest((0..60).map(image).collect());
        assert_eq!((reported.len(), reported[0].size_bytes, reported[49].size_bytes), (50, Some(59), Some(10)));
        let names = reported[0].names.as_deref().expect("names");
        assert_eq!(names, ["app@sha256:59", "app:0", "app:1", "app:2", "app:3"]);
    }
}
