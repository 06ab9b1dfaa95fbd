//! The `ImageAccess` plugin, which kube-apiserver does not have. Nodes can pull every image of the cluster registry, so a Pod may
//! name another namespace's repository only if its ServiceAccount could pull from it.
//!
//! An image ID names no repository. The kubelet checks those.

use apimachinery::status::Status;
use auth::{Attributes, authn::service_account_user};
use component_helpers::cluster_registry::NamespacedRepository;
use k8s_openapi::api::core::v1::PodSpec;

use crate::{Authorizer, Request, pod_cache::PodCache};

/// Rejects a request that adds such an image to a Pod. The images that the Pod already has are not checked again.
pub fn validate(request: &Request<'_>, pods: &PodCache, authorizer: &dyn Authorizer) -> Result<(), Status> {
    let sets_images =
        matches!((request.group, request.resource, request.subresource), ("", "pods", "" | "ephemeralcontainers"));
    // A node creates only mirror Pods, which report what it runs anyway.
    if !sets_images || request.user.groups.iter().any(|group| group == "system:nodes") {
        return Ok(());
    }
    let Some(pod) = pods.pod(request)? else { return Ok(()) };

    let namespace = request.namespace;
    let account = pod.spec.service_account_name.as_deref().unwrap_or("default");
    for image in images(&pod.spec) {
        let repository = NamespacedRepository::of(image).filter(|repository| repository.namespace != namespace);
        let Some(NamespacedRepository { namespace: owner, name }) = repository else { continue };
        if pods.old_pod(request)?.is_some_and(|old| images(&old.spec).any(|existing| existing == image)) {
            continue;
        }

        let pull = Attributes {
            user: service_account_user(namespace, account, ""),
            verb: "get".to_owned(),
            api_group: "registry.coracle.dev".to_owned(),
            resource: "repositories".to_owned(),
            namespace: owner.to_owned(),
            name: name.to_owned(),
            resource_request: true,
            ..Attributes::default()
        };
        if !authorizer.allows(&pull) {
            return Err(request.forbidden(&format!(
                "image {image:?} belongs to namespace {owner}; to share its images, run `kubectl -n {owner} create rolebinding \
                 pull-{namespace}-{account} --clusterrole coracle:image-puller --serviceaccount {namespace}:{account}`"
            )));
        }
    }
    Ok(())
}

fn images(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let containers =
        spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|container| &container.image);
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|container| &container.image);
    let volumes =
        spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()).map(|image| &image.reference);
    containers.chain(ephemeral).chain(volumes).filter_map(Option::as_deref)
}
