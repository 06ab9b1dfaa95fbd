//! The PreFilter state of DynamicResources: a Pod's device requests and the cluster's device pools.

use std::collections::{BTreeMap, HashMap, HashSet};

use apimachinery::quantity::Quantity;
use cel::Program;
use k8s_openapi::api::resource::v1::{
    AllocationResult, Device, DeviceClass, DeviceConstraint, DeviceSelector, DeviceSubRequest, DeviceToleration,
    ExactDeviceRequest, ResourceClaim, ResourceSlice,
};

use super::{Devices, allocation, names};
use crate::pod::PodInfo;

/// A device ID: driver, pool and device name.
pub type DeviceId<'a> = (&'a str, &'a str, &'a str);

/// A Pod's ResourceClaims and the devices available to them, computed once for all nodes.
pub struct Demand<'a> {
    /// Claims that need an allocation.
    pub claims: Vec<PendingClaim<'a>>,
    /// Claims that are already allocated.
    pub allocated: Vec<&'a ResourceClaim>,
    /// Device pools in search order.
    pub pools: Vec<Pool<'a>>,
    /// Devices that are allocated, or assumed to be.
    pub used: HashSet<DeviceId<'a>>,
}

/// An unallocated ResourceClaim.
pub struct PendingClaim<'a> {
    /// The API object.
    pub claim: &'a ResourceClaim,
    /// For each request, its alternatives in order of preference.
    pub requests: Vec<Vec<Alternative<'a>>>,
    /// Constraints across the claim's devices.
    pub constraints: &'a [DeviceConstraint],
}

/// One way to satisfy a request: its `exactly` field or one `firstAvailable` subrequest.
pub struct Alternative<'a> {
    /// `request`, or `request/subrequest`.
    pub name: String,
    /// The name of the parent request.
    pub request: &'a str,
    /// The requested DeviceClass.
    pub class: &'a DeviceClass,
    /// The selectors of the class and of the request. A device must match all of them.
    pub selectors: Vec<Selector>,
    /// The number of devices, or `None` for allocation mode `All`.
    pub count: Option<usize>,
    /// Whether this is an admin access request, which may use allocated devices.
    pub admin: bool,
    /// The device taints that the request tolerates.
    pub tolerations: &'a [DeviceToleration],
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
    /// Computes the state for `pod`. Returns `None` if it has no claims.
    pub fn of(pod: &PodInfo, devices: &'a Devices) -> Option<Self> {
        let claims: Vec<_> =
            names(pod).unwrap_or_default().into_iter().filter_map(|name| devices.claim(pod, name)).collect();
        if claims.is_empty() {
            return None;
        }

        let (allocated, pending): (Vec<_>, Vec<_>) = claims.into_iter().partition(|claim| allocation(claim).is_some());
        if pending.is_empty() {
            return Some(Self { claims: Vec::new(), allocated, pools: Vec::new(), used: HashSet::new() });
        }

        let persisted = devices.claims.values().filter_map(allocation);
        let assumed = devices.assumed.values().map(|(_, allocation)| allocation);
        let used: HashSet<_> = persisted.chain(assumed).flat_map(exclusive_devices).collect();
        let claims = pending.into_iter().map(|claim| PendingClaim::new(claim, devices)).collect();
        Some(Self { claims, allocated, pools: pools(devices, &used), used })
    }
}

/// Returns the devices that an allocation holds exclusively.
fn exclusive_devices(allocation: &AllocationResult) -> impl Iterator<Item = DeviceId<'_>> {
    let results = allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default();
    let exclusive = results.iter().filter(|result| result.admin_access != Some(true));
    exclusive.map(|result| (result.driver.as_str(), result.pool.as_str(), result.device.as_str()))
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
            exactly
                .chain(first)
                .filter_map(|(name, fields)| fields.resolve(name, &request.name, claim, devices))
                .collect()
        });

        let constraints = spec.and_then(|spec| spec.constraints.as_deref()).unwrap_or_default();
        Self { claim, requests: choices.collect(), constraints }
    }
}

/// The fields common to a request and a subrequest.
struct RequestFields<'a> {
    class: &'a str,
    mode: Option<&'a str>,
    count: Option<i64>,
    selectors: Option<&'a [DeviceSelector]>,
    tolerations: Option<&'a [DeviceToleration]>,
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
            admin: false,
        }
    }

    /// Resolves the class and compiles the selectors. Returns `None` if the class does not exist.
    fn resolve(
        self,
        name: String,
        request: &'a str,
        claim: &ResourceClaim,
        devices: &'a Devices,
    ) -> Option<Alternative<'a>> {
        let class = devices.classes.get(self.class)?;
        let mut selectors =
            compile(&format!("class {}", self.class), class.spec.selectors.as_deref().unwrap_or_default());
        selectors.extend(compile(&format!("claim {}", key_of(claim)), self.selectors.unwrap_or_default()));

        let count = usize::try_from(self.count.unwrap_or(1)).unwrap_or(usize::MAX);
        Some(Alternative {
            name,
            request,
            class,
            selectors,
            count: (self.mode != Some("All")).then_some(count),
            admin: self.admin,
            tolerations: self.tolerations.unwrap_or_default(),
        })
    }
}

/// Returns `namespace/name`.
pub fn key_of(claim: &ResourceClaim) -> String {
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

/// Groups the ResourceSlices into pools, sorted by driver and name.
fn pools<'a>(devices: &'a Devices, used: &HashSet<DeviceId<'a>>) -> Vec<Pool<'a>> {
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
    pools.into_iter().map(|((driver, name), slices)| Pool::new(driver, name, slices, used)).collect()
}

impl<'a> Pool<'a> {
    fn new(driver: &'a str, name: &'a str, mut slices: Vec<&'a ResourceSlice>, used: &HashSet<DeviceId<'a>>) -> Self {
        slices.sort_by_key(|slice| &slice.metadata.name);
        let expected = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
        let is_complete = i64::try_from(slices.len()).is_ok_and(|count| count == expected);
        let sets = slices.iter().copied().flat_map(|slice| slice.spec.shared_counters.iter().flatten());
        let counters = sets.flat_map(|set| {
            set.counters
                .iter()
                .map(move |(counter, value)| ((set.name.as_str(), counter.as_str()), parse_quantity(&value.value.0)))
        });
        let counters = counters.collect();
        let mut pool = Self { driver, name, slices, is_complete, is_valid: true, counters };
        let mut seen = HashSet::new();
        for device in pool.slices.iter().copied().flat_map(|slice| slice.spec.devices.iter().flatten()) {
            pool.is_valid &= seen.insert(&device.name);
            for (counter, value) in consumed(device) {
                match pool.counters.get_mut(&counter) {
                    Some(left) if used.contains(&(driver, name, device.name.as_str())) => left.sub(&value),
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
        counters
            .map(move |(counter, value)| ((set.counter_set.as_str(), counter.as_str()), parse_quantity(&value.value.0)))
    })
}

fn parse_quantity(text: &str) -> Quantity {
    text.parse().unwrap_or_else(|_| Quantity::zero())
}
