//! The PreFilter state of DynamicResources: a Pod's device requests and the cluster's device pools.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use apimachinery::quantity::Quantity;
use cel::Program;
use k8s_openapi::api::resource::v1::{
    CapacityRequirements, Device, DeviceClaimConfiguration, DeviceClass, DeviceConstraint, DeviceRequest,
    DeviceSelector, DeviceSubRequest, DeviceToleration, ExactDeviceRequest, ResourceClaim, ResourceSlice,
};
use kube::ResourceExt;

use super::{
    Devices, allocation,
    capacity::{Usage, parse},
    extended::{self, ExtendedResource},
    names,
};
use crate::{cache::NodeInfo, pod::PodInfo};

/// A device ID: driver, pool and device name.
pub type DeviceId<'a> = (&'a str, &'a str, &'a str);

/// A Pod's ResourceClaims and the devices available to them, computed once for all nodes.
pub struct Demand<'a> {
    /// Claims that need an allocation.
    pub claims: Vec<(&'a ResourceClaim, PendingClaim<'a>)>,
    /// Claims that are already allocated.
    pub allocated: Vec<&'a ResourceClaim>,
    /// The Pod's extended resources that a DeviceClass provides.
    pub extended: Vec<ExtendedResource<'a>>,
    /// The claim that an earlier scheduling attempt generated for `extended`.
    pub stale: Option<&'a ResourceClaim>,
    /// Device pools in search order.
    pub pools: Vec<Pool<'a>>,
    /// Devices that are allocated, or assumed to be.
    pub used: Usage<'a>,
}

/// An unallocated ResourceClaim.
pub struct PendingClaim<'a> {
    /// `namespace/name`, for error messages.
    pub key: String,
    /// For each request, its alternatives in order of preference.
    pub requests: Vec<Vec<Alternative<'a>>>,
    /// Constraints across the claim's devices.
    pub constraints: &'a [DeviceConstraint],
    /// The claim's own driver configuration.
    pub config: &'a [DeviceClaimConfiguration],
}

/// One way to satisfy a request: its `exactly` field or one `firstAvailable` subrequest.
#[derive(Clone)]
pub struct Alternative<'a> {
    /// `request`, or `request/subrequest`.
    pub name: String,
    /// The requested DeviceClass.
    pub class: &'a DeviceClass,
    /// The selectors of the class and of the request. A device must match all of them.
    pub selectors: Arc<[Selector]>,
    /// The number of devices, or `None` for allocation mode `All`.
    pub count: Option<usize>,
    /// Whether this is an admin access request, which may use allocated devices.
    pub admin: bool,
    /// The device taints that the request tolerates.
    pub tolerations: &'a [DeviceToleration],
    /// The capacity that each device must provide.
    pub capacity: Option<&'a CapacityRequirements>,
}

impl<'a> Alternative<'a> {
    /// Prepares a request of a generated claim, which has only a class and a count.
    pub fn generated(request: &DeviceRequest, class: &'a DeviceClass) -> Self {
        Self {
            name: request.name.clone(),
            class,
            selectors: class_selectors(class).into(),
            count: Some(device_count(request.exactly.as_ref().and_then(|exactly| exactly.count))),
            admin: false,
            tolerations: &[],
            capacity: None,
        }
    }

    /// Returns whether one of `names` refers to this alternative or to its parent request.
    pub fn is_among(&self, names: &[String]) -> bool {
        let parent = self.name.split_once('/').map(|(parent, _)| parent);
        names.iter().any(|name| *name == self.name || Some(name.as_str()) == parent)
    }
}

/// A CEL device selector.
pub struct Selector {
    /// The selector's location, for error messages.
    pub origin: String,
    /// The compiled expression, or the compile error.
    pub program: Result<Program, cel::CompileError>,
}

/// A resource pool: the devices that a driver publishes under one pool name.
pub struct Pool<'a> {
    /// The driver name.
    pub driver: &'a str,
    /// The pool name.
    pub name: &'a str,
    /// The ResourceSlices of the latest generation, sorted by name.
    pub slices: Vec<&'a ResourceSlice>,
    /// Whether the driver has published all slices of that generation.
    pub is_complete: bool,
    /// Whether device names are unique and every consumed counter exists.
    pub is_valid: bool,
    /// The remaining shared counters, by counter set and counter name.
    pub counters: HashMap<(&'a str, &'a str), Quantity>,
}

impl<'a> Demand<'a> {
    /// Computes the state for `pod`. Returns `None` if it needs no devices.
    pub fn of(pod: &PodInfo, devices: &'a Devices) -> Option<Self> {
        let claims: Vec<_> =
            names(pod).unwrap_or_default().into_iter().filter_map(|name| devices.claim(pod, name)).collect();
        let extended = ExtendedResource::all_of(pod, devices);
        if claims.is_empty() && extended.is_empty() {
            return None;
        }

        let (allocated, pending): (Vec<_>, Vec<_>) = claims.into_iter().partition(|claim| allocation(claim).is_some());
        let claims = pending.into_iter().map(|claim| (claim, PendingClaim::new(claim, devices))).collect();
        let mut demand = Self { claims, allocated, extended, stale: None, pools: Vec::new(), used: Usage::default() };
        if !demand.extended.is_empty() {
            demand.stale = devices.claims.values().find(|claim| extended::is_generated_for(claim, pod));
        }

        if !demand.claims.is_empty() || !demand.extended.is_empty() {
            let persisted = devices.claims.values().filter_map(allocation);
            demand.used = Usage::of(persisted.chain(devices.assumed.values().map(|(_, allocation)| allocation)));
            demand.pools = pools(devices, &demand.used);
        }
        Some(demand)
    }

    /// Returns whether the Pod gets the extended resource `name` from DRA on `node`.
    pub fn provides(&self, name: &str, node: &NodeInfo) -> bool {
        self.extended.iter().any(|resource| resource.name == name && resource.uses_dra(node))
    }
}

/// Returns the name and DeviceClass of each request and subrequest in a claim.
pub fn classes(claim: &ResourceClaim) -> impl Iterator<Item = (String, &str)> {
    let requests = claim.spec.devices.as_ref().and_then(|devices| devices.requests.as_deref()).unwrap_or_default();
    requests.iter().flat_map(|request| {
        let exactly =
            request.exactly.iter().map(move |exactly| (request.name.clone(), exactly.device_class_name.as_str()));
        let first = request.first_available.iter().flatten();
        exactly.chain(first.map(move |sub| (format!("{}/{}", request.name, sub.name), sub.device_class_name.as_str())))
    })
}

impl<'a> PendingClaim<'a> {
    fn new(claim: &'a ResourceClaim, devices: &'a Devices) -> Self {
        let spec = claim.spec.devices.as_ref();
        let requests = spec.and_then(|spec| spec.requests.as_deref()).unwrap_or_default();
        let choices = requests.iter().map(|request| {
            let exactly = request.exactly.iter().map(|spec| (request.name.clone(), RequestFields::exactly(spec)));
            let first = request.first_available.iter().flatten();
            let first =
                first.map(|spec| (format!("{}/{}", request.name, spec.name), RequestFields::from_subrequest(spec)));
            exactly.chain(first).filter_map(|(name, fields)| fields.resolve(name, claim, devices)).collect()
        });

        let constraints = spec.and_then(|spec| spec.constraints.as_deref()).unwrap_or_default();
        let config = spec.and_then(|spec| spec.config.as_deref()).unwrap_or_default();
        Self { key: key_of(claim), requests: choices.collect(), constraints, config }
    }
}

/// The fields common to a request and a subrequest.
struct RequestFields<'a> {
    class: &'a str,
    mode: Option<&'a str>,
    count: Option<i64>,
    selectors: Option<&'a [DeviceSelector]>,
    tolerations: Option<&'a [DeviceToleration]>,
    capacity: Option<&'a CapacityRequirements>,
    admin: bool,
}

impl<'a> RequestFields<'a> {
    fn exactly(spec: &'a ExactDeviceRequest) -> Self {
        Self {
            class: &spec.device_class_name,
            mode: spec.allocation_mode.as_deref(),
            count: spec.count,
            selectors: spec.selectors.as_deref(),
            tolerations: spec.tolerations.as_deref(),
            capacity: spec.capacity.as_ref(),
            admin: spec.admin_access == Some(true),
        }
    }

    fn from_subrequest(spec: &'a DeviceSubRequest) -> Self {
        Self {
            class: &spec.device_class_name,
            mode: spec.allocation_mode.as_deref(),
            count: spec.count,
            selectors: spec.selectors.as_deref(),
            tolerations: spec.tolerations.as_deref(),
            capacity: spec.capacity.as_ref(),
            admin: false,
        }
    }

    /// Resolves the class and compiles the selectors. Returns `None` if the class does not exist.
    fn resolve(self, name: String, claim: &ResourceClaim, devices: &'a Devices) -> Option<Alternative<'a>> {
        let class = devices.classes.get(self.class)?;
        let mut selectors = class_selectors(class);
        selectors.extend(compile(&format!("claim {}", key_of(claim)), self.selectors.unwrap_or_default()));

        Some(Alternative {
            name,
            class,
            selectors: selectors.into(),
            count: (self.mode != Some("All")).then(|| device_count(self.count)),
            admin: self.admin,
            tolerations: self.tolerations.unwrap_or_default(),
            capacity: self.capacity,
        })
    }
}

fn device_count(count: Option<i64>) -> usize {
    usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX)
}

fn class_selectors(class: &DeviceClass) -> Vec<Selector> {
    compile(&format!("class {}", class.name_any()), class.spec.selectors.as_deref().unwrap_or_default())
}

/// Returns `namespace/name`.
fn key_of(claim: &ResourceClaim) -> String {
    let part = |part: &Option<String>| part.clone().unwrap_or_default();
    format!("{}/{}", part(&claim.metadata.namespace), part(&claim.metadata.name))
}

fn compile(owner: &str, selectors: &[DeviceSelector]) -> Vec<Selector> {
    let environment = cel::device::environment();
    let expressions = selectors.iter().map(|selector| selector.cel.as_ref().map_or("", |cel| &cel.expression));
    let compiled = expressions.enumerate().map(|(index, expression)| Selector {
        origin: format!("{owner}: selector #{index}"),
        program: Program::compile(expression, &environment),
    });
    compiled.collect()
}

/// Groups the ResourceSlices into pools, sorted by driver and name. Those with binding conditions come last, because
/// their devices delay the Pod.
fn pools<'a>(devices: &'a Devices, used: &Usage<'a>) -> Vec<Pool<'a>> {
    let mut pools: BTreeMap<(&str, &str), Vec<&ResourceSlice>> = BTreeMap::new();
    for slice in devices.slices.values() {
        let slices = pools.entry((&slice.spec.driver, &slice.spec.pool.name)).or_default();
        let newest = slices.first().map_or(i64::MIN, |first| first.spec.pool.generation);
        if slice.spec.pool.generation > newest {
            slices.clear();
        }
        if slice.spec.pool.generation >= newest {
            slices.push(slice);
        }
    }

    let mut pools: Vec<_> =
        pools.into_iter().map(|((driver, name), slices)| Pool::new(driver, name, slices, used)).collect();
    pools.sort_by_cached_key(|pool| {
        let mut devices = pool.slices.iter().flat_map(|slice| slice.spec.devices.iter().flatten());
        devices.any(|device| device.binding_conditions.as_ref().is_some_and(|conditions| !conditions.is_empty()))
    });
    pools
}

impl<'a> Pool<'a> {
    fn new(driver: &'a str, name: &'a str, mut slices: Vec<&'a ResourceSlice>, used: &Usage<'a>) -> Self {
        slices.sort_by_key(|slice| &slice.metadata.name);
        let expected = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
        let is_complete = i64::try_from(slices.len()).is_ok_and(|count| count == expected);
        let sets = slices.iter().copied().flat_map(|slice| slice.spec.shared_counters.iter().flatten());
        let counters = sets.flat_map(|set| {
            set.counters
                .iter()
                .map(move |(counter, value)| ((set.name.as_str(), counter.as_str()), parse(&value.value)))
        });
        let counters = counters.collect();
        let mut pool = Self { driver, name, slices, is_complete, is_valid: true, counters };
        let mut seen = HashSet::new();
        for device in pool.slices.iter().copied().flat_map(|slice| slice.spec.devices.iter().flatten()) {
            pool.is_valid &= seen.insert(&device.name);
            for (counter, value) in consumed(device) {
                match pool.counters.get_mut(&counter) {
                    Some(left) if used.contains((driver, name, device.name.as_str())) => left.sub(&value),
                    Some(_) => {}
                    None => pool.is_valid = false,
                }
            }
        }

        pool
    }
}

/// Returns the shared counters that a device consumes.
pub fn consumed(device: &Device) -> impl Iterator<Item = ((&str, &str), Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|set| {
        let counters = set.counters.iter();
        counters.map(move |(counter, value)| ((set.counter_set.as_str(), counter.as_str()), parse(&value.value)))
    })
}
