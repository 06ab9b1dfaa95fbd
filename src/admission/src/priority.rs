//! The `Priority` plugin: resolves a Pod's PriorityClass to its integer priority, and allows at most one global
//! default.

use apimachinery::{status::Status, typed_view};
use auth::ObjectReader;
use k8s_openapi::api::scheduling::v1::PriorityClass;

use crate::{Operation, Request, pod_cache::PodCache};

const GROUP: &str = "scheduling.k8s.io";

/// Returns the global default PriorityClass. If there are several, the lowest priority wins.
fn default_class(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<Option<PriorityClass>, Status> {
    let classes = reader.list(GROUP, "priorityclasses", None);
    let classes: Vec<PriorityClass> =
        classes.iter().map(|class| request.decode(class, typed_view::decode)).collect::<Result<_, _>>()?;
    Ok(classes.into_iter().filter(|class| class.global_default == Some(true)).min_by_key(|class| class.value))
}

/// Rejects a second global default PriorityClass.
pub fn validate(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    let writes = matches!(request.operation, Operation::Create | Operation::Update);
    if !writes || (request.group, request.resource) != (GROUP, "priorityclasses") {
        return Ok(());
    }

    let Some(object) = request.object.as_deref() else { return Ok(()) };
    let class: PriorityClass = request.decode(object, typed_view::decode)?;
    if class.global_default != Some(true) {
        return Ok(());
    }

    let Some(existing) = default_class(request, reader)? else { return Ok(()) };
    if request.operation == Operation::Update && existing.metadata.name == class.metadata.name {
        return Ok(());
    }
    let name = existing.metadata.name.unwrap_or_default();
    Err(request.forbidden(&format!("PriorityClass {name} is already marked as default. Only one default can exist")))
}

/// Carries the resolved fields over on update, so that clients may omit them.
fn preserve_resolved_fields(request: &mut Request<'_>) {
    let is_pod = request.group.is_empty() && request.resource == "pods" && request.subresource.is_empty();
    if !is_pod || request.operation != Operation::Update {
        return;
    }
    let (Some(pod), Some(old)) = (request.object.as_deref_mut(), request.old) else { return };
    for field in ["priority", "preemptionPolicy"] {
        if pod["spec"].is_object() && pod["spec"][field].is_null() && !old["spec"][field].is_null() {
            pod["spec"][field] = old["spec"][field].clone();
        }
    }
}

/// Sets the priority and preemption policy of a new Pod, and rejects a Pod that specifies different ones.
pub fn admit(request: &mut Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<(), Status> {
    preserve_resolved_fields(request);
    if !request.creates("pods") {
        return Ok(());
    }
    let Some(spec) = pods.pod(request)?.map(|pod| &pod.spec) else { return Ok(()) };

    let class = match spec.priority_class_name.as_deref().unwrap_or_default() {
        "" => default_class(request, reader)?.unwrap_or_default(),
        name => match reader.get(GROUP, "priorityclasses", "", name) {
            Some(class) => request.decode(&class, typed_view::decode)?,
            None => return Err(request.forbidden(&format!("no PriorityClass with name {name} was found"))),
        },
    };
    let value = class.value.unwrap_or(0);
    let policy =
        class.preemption_policy.as_deref().filter(|policy| !policy.is_empty()).unwrap_or("PreemptLowerPriority");

    if let Some(given) = spec.priority.filter(|given| *given != value) {
        let reason = format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {value} from the given PriorityClass name"
        );
        return Err(request.forbidden(&reason));
    }

    if let Some(given) = spec.preemption_policy.as_deref().filter(|given| !given.is_empty() && *given != policy) {
        let reason = format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission controller computed {policy} from the given PriorityClass name"
        );
        return Err(request.forbidden(&reason));
    }

    let Some(pod) = request.object.as_deref_mut().filter(|pod| pod["spec"].is_object()) else { return Ok(()) };
    pod["spec"]["priority"] = value.into();
    pod["spec"]["preemptionPolicy"] = policy.into();
    if let Some(name) = class.metadata.name {
        pod["spec"]["priorityClassName"] = name.into();
    }
    Ok(())
}
