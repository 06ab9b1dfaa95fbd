//! Extended resources backed by DRA: a container requests devices of a DeviceClass under `resources.requests`.
//!
//! On a node that does not advertise the resource itself, as it does for a device plugin, the scheduler generates one
//! ResourceClaim for all such requests of the Pod. `status.extendedResourceClaimStatus` maps them to the containers.

use std::cmp::Reverse;

use apimachinery::quota_devices::{EXTENDED_CLAIM_ANNOTATION, IMPLICIT_RESOURCE_PREFIX};
use component_base::Entropy;
use component_helpers::resources::amount;
use k8s_openapi::api::{
    core::v1::{Container, ContainerExtendedResourceRequest, PodSpec},
    resource::v1::{DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim},
};
use kube::ResourceExt;

use super::{
    Devices,
    demand::{Alternative, PendingClaim},
};
use crate::{cache::NodeInfo, pod::PodInfo};

/// The lengths of the two parts of a name that the API server would generate.
const NAME_PREFIX_MAX: usize = 58;
const NAME_SUFFIX: usize = 5;

/// The contents of the claim to generate for a Pod on one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ExtendedClaim {
    /// The claim's `spec.devices.requests`.
    pub requests: Vec<DeviceRequest>,
    /// The Pod's `status.extendedResourceClaimStatus.requestMappings`.
    pub mappings: Vec<ContainerExtendedResourceRequest>,
}

/// An extended resource that a Pod requests and a DeviceClass provides.
pub struct ExtendedResource<'a> {
    /// The resource name.
    pub name: String,
    /// The resource's part of the generated claim.
    claim: ExtendedClaim,
    /// The same requests, prepared for the search.
    choices: Vec<Alternative<'a>>,
}

impl<'a> ExtendedResource<'a> {
    /// Returns those of the Pod's extended resources that a DeviceClass provides.
    pub fn all_of(pod: &PodInfo, devices: &'a Devices) -> Vec<Self> {
        let requested = pod.requests.real.others().filter(|(_, count)| *count > 0);
        let provided = requested.filter_map(|(name, _)| {
            let class = class_of(name, devices)?;
            let claim = claim_for(pod.pod.spec.as_ref()?, name, &class.name_any());
            let choices: Vec<_> = claim.requests.iter().map(|request| Alternative::generated(request, class)).collect();
            (!choices.is_empty()).then(|| Self { name: name.to_owned(), claim, choices })
        });
        provided.collect()
    }

    /// Returns whether the resource comes from DRA on `node`. The node's own capacity takes precedence.
    pub fn uses_dra(&self, node: &NodeInfo) -> bool {
        node.allocatable.get(&self.name) <= 0
    }
}

/// Returns the DeviceClass that provides a resource. Of several, the newest wins, so that one class can replace another.
fn class_of<'a>(resource: &str, devices: &'a Devices) -> Option<&'a DeviceClass> {
    if let Some(class) = resource.strip_prefix(IMPLICIT_RESOURCE_PREFIX) {
        return devices.classes.get(class);
    }
    let classes =
        devices.classes.values().filter(|class| class.spec.extended_resource_name.as_deref() == Some(resource));
    classes.max_by_key(|&class| (&class.metadata.creation_timestamp, Reverse(&class.metadata.name)))
}

/// Combines the resources that come from DRA on `node` into one claim. Returns `None` if there are none.
pub fn claim_on<'a>(resources: &[ExtendedResource<'a>], node: &NodeInfo) -> Option<(ExtendedClaim, PendingClaim<'a>)> {
    let mut claim = ExtendedClaim::default();
    let mut requests = Vec::new();
    for resource in resources.iter().filter(|resource| resource.uses_dra(node)) {
        claim.requests.extend_from_slice(&resource.claim.requests);
        claim.mappings.extend_from_slice(&resource.claim.mappings);
        requests.extend(resource.choices.iter().map(|choice| vec![choice.clone()]));
    }
    if requests.is_empty() {
        return None;
    }

    claim.requests.sort_by(|a, b| a.name.cmp(&b.name));
    Some((claim, PendingClaim { key: "<extended-resources>".to_owned(), requests, constraints: &[], config: &[] }))
}

/// A container's request for one extended resource.
struct ContainerRequest<'a> {
    container: &'a str,
    /// The container's position among the init containers and the containers.
    position: usize,
    /// The name that a request for this container has in the claim.
    name: String,
    count: i64,
}

impl<'a> ContainerRequest<'a> {
    fn new(position: usize, container: &'a Container, resource: &str) -> Option<Self> {
        let requests = container.resources.as_ref()?.requests.as_ref()?;
        let (index, (_, quantity)) = requests.iter().enumerate().find(|(_, (name, _))| *name == resource)?;
        let name = format!("container-{position}-request-{index}");
        let count = amount(resource, &quantity.0);
        (count > 0).then_some(Self { container: &container.name, position, name, count })
    }
}

/// Builds the requests and mappings for one resource. The number of devices is the Pod's effective request: an init
/// container borrows the devices of the containers that start after it, and all init containers share any further ones.
fn claim_for(spec: &PodSpec, resource: &str, class: &str) -> ExtendedClaim {
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    let containers = init_containers.iter().chain(&spec.containers).enumerate();
    let requests = containers.filter_map(|(position, container)| ContainerRequest::new(position, container, resource));
    let (long_running, init): (Vec<_>, Vec<_>) = requests.partition(|request| {
        init_containers.get(request.position).is_none_or(|init| init.restart_policy.as_deref() == Some("Always"))
    });

    let mut counts: Vec<(&str, i64)> = Vec::new();
    let mut mappings: Vec<(&str, Option<&str>)> = Vec::new();
    for request in &long_running {
        counts.push((request.name.as_str(), request.count));
        mappings.push((request.container, Some(request.name.as_str())));
    }

    // A mapping without a name refers to `extra`, the largest shortfall of any init container.
    let mut extra: Option<(&str, i64)> = None;
    for request in &init {
        let mut missing = request.count;
        for lender in long_running.iter().filter(|lender| lender.position > request.position) {
            if missing > 0 {
                mappings.push((request.container, Some(lender.name.as_str())));
                missing -= lender.count;
            }
        }
        if missing > 0 {
            mappings.push((request.container, None));
            extra = extra.filter(|(_, count)| *count >= missing).or(Some((request.name.as_str(), missing)));
        }
    }
    counts.extend(extra);

    let requests = counts.into_iter().map(|(name, count)| DeviceRequest {
        name: name.to_owned(),
        exactly: Some(ExactDeviceRequest {
            device_class_name: class.to_owned(),
            allocation_mode: Some("ExactCount".to_owned()),
            count: Some(count),
            ..ExactDeviceRequest::default()
        }),
        first_available: None,
    });
    let mappings = mappings.into_iter().map(|(container, request)| ContainerExtendedResourceRequest {
        container_name: container.to_owned(),
        request_name: request.or(extra.map(|(name, _)| name)).unwrap_or_default().to_owned(),
        resource_name: resource.to_owned(),
    });
    ExtendedClaim { requests: requests.collect(), mappings: mappings.collect() }
}

/// Generates the name of a Pod's claim. It is needed before the claim exists, to track the allocation and to delete the
/// claim if the response to its creation is lost.
pub fn generate_name(pod: &PodInfo, entropy: &dyn Entropy) -> String {
    let mut prefix: String = format!("{}-extended-resources-", pod.name).chars().take(NAME_PREFIX_MAX).collect();
    prefix.push_str(&entropy.suffix(NAME_SUFFIX));
    prefix
}

/// Returns whether `claim` was generated for the extended resources of `pod`.
pub fn is_generated_for(claim: &ResourceClaim, pod: &PodInfo) -> bool {
    claim.annotations().get(EXTENDED_CLAIM_ANNOTATION).is_some_and(|value| value == "true")
        && claim.owner_references().iter().any(|owner| owner.controller == Some(true) && owner.uid == pod.uid)
}

#[cfg(test)]
mod tests {
    use component_helpers::resources::Requests;
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use serde_json::{Value, from_value, json};

    use super::*;

    const GPU: &str = "a.test/gpu";

    /// Builds a spec from the counts of its init containers, with whether each is a sidecar, and of its containers.
    fn spec(init: &[(i64, bool)], containers: &[i64]) -> PodSpec {
        let container = |name: String, count: i64, is_sidecar: bool| {
            json!({"name": name, "restartPolicy": is_sidecar.then_some("Always"),
                "resources": {"requests": {GPU: count.to_string()}}})
        };
        let init = init.iter().enumerate().map(|(i, (count, sidecar))| container(format!("i{i}"), *count, *sidecar));
        let containers = containers.iter().enumerate().map(|(i, count)| container(format!("c{i}"), *count, false));
        from_value(json!({"initContainers": init.collect::<Value>(), "containers": containers.collect::<Value>()}))
            .unwrap()
    }

    fn count(request: &DeviceRequest) -> i64 {
        request.exactly.as_ref().unwrap().count.unwrap()
    }

    #[test]
    fn init_containers_borrow_from_later_containers() {
        let claim = claim_for(&spec(&[(2, false), (1, true), (1, false)], &[1]), GPU, "k");
        let mappings: Vec<_> =
            claim.mappings.iter().map(|entry| format!("{} {}", entry.container_name, entry.request_name)).collect();
        assert_eq!(
            mappings,
            [
                "i1 container-1-request-0",
                "c0 container-3-request-0",
                "i0 container-1-request-0",
                "i0 container-3-request-0",
                "i2 container-3-request-0"
            ]
        );
    }

    #[test]
    fn claim_requests_the_effective_count_and_covers_every_container() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..500 {
            let init: Vec<_> = (0..rng.random_range(0..5)).map(|_| (rng.random_range(0..6), rng.random())).collect();
            let containers: Vec<_> = (0..rng.random_range(1..4)).map(|_| rng.random_range(0..3)).collect();
            let spec = spec(&init, &containers);
            let claim = claim_for(&spec, GPU, "k");
            assert_eq!(claim.requests.iter().map(count).sum::<i64>(), Requests::of(&spec).real.get(GPU), "{spec:?}");

            let wanted = init.iter().map(|(count, _)| count).chain(&containers);
            for (container, wanted) in spec.init_containers.iter().flatten().chain(&spec.containers).zip(wanted) {
                let own = claim.mappings.iter().filter(|mapping| mapping.container_name == container.name);
                let find = |name: &str| claim.requests.iter().find(|request| request.name == name).unwrap();
                let given: i64 = own.map(|mapping| count(find(&mapping.request_name))).sum();
                assert!(given >= *wanted && (given == 0) == (*wanted == 0), "{} of {spec:?}", container.name);
            }
        }
    }

    #[test]
    fn newest_class_provides_a_resource_and_every_class_its_implicit_one() {
        let mut devices = Devices::default();
        for (name, year) in [("old", 2020), ("b", 2021), ("a", 2021)] {
            let metadata = json!({"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
            let class = json!({"metadata": metadata, "spec": {"extendedResourceName": GPU}});
            devices.classes.insert(name.to_owned(), from_value(class).unwrap());
        }

        let class = |resource: &str| class_of(resource, &devices).map(ResourceExt::name_any);
        assert_eq!(class(GPU).as_deref(), Some("a"));
        assert_eq!(class("deviceclass.resource.kubernetes.io/old").as_deref(), Some("old"));
        assert_eq!(class("a.test/other"), None);
    }
}
