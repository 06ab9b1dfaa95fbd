//! Validation of device requests, constraints and configuration, shared by ResourceClaim, ResourceClaimTemplate and
//! DeviceClass.

use std::collections::{BTreeMap, HashSet};

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use cel::Type;
use serde_json::Value;

use crate::{
    checks,
    golang::{Shape, Struct},
    json::{default, default_int, default_string, field, for_each_item, has, int, list, non_null, text, with_field},
};

const REQUESTS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const EXPRESSION_MAX: usize = 10 * 1024;
const PARAMETERS_MAX: usize = 10 * 1024;
const TOLERATIONS_MAX: usize = 16;
const UNKNOWN_REQUEST: &str =
    "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";

/// The Go layout of `ResourceClaimSpec`.
pub(super) static SPEC: Struct = Struct(&[("Devices", "devices", Shape::Struct(&CLAIM))]);
static CLAIM: Struct = Struct(&[
    ("Requests", "requests", Shape::List(&REQUEST)),
    ("Constraints", "constraints", Shape::List(&CONSTRAINT)),
    ("Config", "config", Shape::List(&CONFIG)),
]);
static REQUEST: Struct = Struct(&[
    ("Name", "name", Shape::Str),
    ("Exactly", "exactly", Shape::Pointer(&EXACT)),
    ("FirstAvailable", "firstAvailable", Shape::List(&SUBREQUEST)),
]);
static EXACT: Struct = Struct(&[
    ("DeviceClassName", "deviceClassName", Shape::Str),
    ("Selectors", "selectors", Shape::List(&SELECTOR)),
    ("AllocationMode", "allocationMode", Shape::Str),
    ("Count", "count", Shape::Int),
    ("AdminAccess", "adminAccess", Shape::Any),
    ("Tolerations", "tolerations", Shape::List(&TOLERATION)),
    ("Capacity", "capacity", Shape::Pointer(&CAPACITY)),
]);
static SUBREQUEST: Struct = Struct(&[
    ("Name", "name", Shape::Str),
    ("DeviceClassName", "deviceClassName", Shape::Str),
    ("Selectors", "selectors", Shape::List(&SELECTOR)),
    ("AllocationMode", "allocationMode", Shape::Str),
    ("Count", "count", Shape::Int),
    ("Tolerations", "tolerations", Shape::List(&TOLERATION)),
    ("Capacity", "capacity", Shape::Pointer(&CAPACITY)),
]);
static SELECTOR: Struct = Struct(&[("CEL", "cel", Shape::Pointer(&CEL))]);
static CEL: Struct = Struct(&[("Expression", "expression", Shape::Str)]);
static TOLERATION: Struct = Struct(&[
    ("Key", "key", Shape::Str),
    ("Operator", "operator", Shape::Str),
    ("Value", "value", Shape::Str),
    ("Effect", "effect", Shape::Str),
    ("TolerationSeconds", "tolerationSeconds", Shape::Any),
]);
static CAPACITY: Struct = Struct(&[("Requests", "requests", Shape::Quantities)]);
static CONSTRAINT: Struct = Struct(&[
    ("Requests", "requests", Shape::Any),
    ("MatchAttribute", "matchAttribute", Shape::Any),
    ("DistinctAttribute", "distinctAttribute", Shape::Any),
]);
static CONFIG: Struct = Struct(&[("Requests", "requests", Shape::Any), ("Opaque", "opaque", Shape::Pointer(&OPAQUE))]);
static OPAQUE: Struct = Struct(&[("Driver", "driver", Shape::Str), ("Parameters", "parameters", Shape::Any)]);

/// Defaults a ResourceClaim spec.
pub(super) fn defaults(spec: &mut Value) {
    with_field(spec, "devices", |devices| {
        for_each_item(devices, "requests", |request| {
            with_field(request, "exactly", request_defaults);
            for_each_item(request, "firstAvailable", request_defaults);
        });
    });
}

fn request_defaults(request: &mut Value) {
    default_string(request, "allocationMode", "ExactCount");
    if text(request, "allocationMode") == "ExactCount" {
        default_int(request, "count", 1);
    }
    for_each_item(request, "tolerations", |toleration| default(toleration, "operator", "Equal"));
    for_each_item(request, "tolerations", |toleration| default_string(toleration, "operator", "Equal"));
}

/// The names of a claim's requests, each with the names of its subrequests.
pub(super) type Names<'a> = BTreeMap<&'a str, HashSet<&'a str>>;

pub(super) fn names(devices: &Value) -> Names<'_> {
    list(devices, "requests")
        .iter()
        .map(|request| {
            let subrequests =
                list(request, "firstAvailable").iter().map(|subrequest| text(subrequest, "name")).collect();
            (text(request, "name"), subrequests)
        })
        .collect()
}

/// Rejects a list of more than `max` items.
pub(super) fn check_size(items: &[Value], max: usize, path: &Path, errors: &mut ErrorList) {
    if items.len() > max {
        errors.push(FieldError::too_many(path, items.len(), max));
    }
}

/// Validates a list of unique request references.
pub(super) fn check_names(requests: &[Value], names: &Names<'_>, path: &Path, errors: &mut ErrorList) {
    check_size(requests, REQUESTS_MAX, path, errors);
    let mut seen = HashSet::new();
    for (index, name) in requests.iter().enumerate() {
        let (path, name) = (path.index(index), name.as_str().unwrap_or_default());
        check_name(name, names, &path, errors);
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, name));
        }
    }
}

/// Validates a reference of the form `REQUEST` or `REQUEST/SUBREQUEST`.
pub(super) fn check_name(name: &str, names: &Names<'_>, path: &Path, errors: &mut ErrorList) {
    let parts: Vec<&str> = name.split('/').collect();
    if parts.len() > 2 {
        errors.push(FieldError::invalid(path, name, UNKNOWN_REQUEST));
        return;
    }

    for part in &parts {
        checks::dns_label(errors, path, part);
    }

    let exists = match parts.as_slice() {
        [request] => names.contains_key(request),
        [request, subrequest] => names.get(request).is_some_and(|subrequests| subrequests.contains(subrequest)),
        _ => false,
    };
    if !exists {
        errors.push(FieldError::invalid(path, name, UNKNOWN_REQUEST));
    }
}

/// Validates a claim's `spec.devices`.
pub(super) fn check(devices: &Value, path: &Path, errors: &mut ErrorList) {
    let request_names = names(devices);
    let (field_path, requests) = (path.child("requests"), list(devices, "requests"));
    check_size(requests, REQUESTS_MAX, &field_path, errors);
    let mut seen = HashSet::new();
    for (index, request) in requests.iter().enumerate() {
        let path = field_path.index(index);
        check_request(request, &path, errors);
        if !seen.insert(text(request, "name")) {
            errors.push(FieldError::duplicate(&path, text(request, "name")));
        }
    }

    let (field_path, constraints) = (path.child("constraints"), list(devices, "constraints"));
    check_size(constraints, REQUESTS_MAX, &field_path, errors);
    for (index, constraint) in constraints.iter().enumerate() {
        check_constraint(constraint, &request_names, &field_path.index(index), errors);
    }

    let (field_path, configs) = (path.child("config"), list(devices, "config"));
    check_size(configs, REQUESTS_MAX, &field_path, errors);
    for (index, config) in configs.iter().enumerate() {
        let path = field_path.index(index);
        check_names(list(config, "requests"), &request_names, &path.child("requests"), errors);
        check_config(config, &path, errors);
    }
}

fn check_request(request: &Value, path: &Path, errors: &mut ErrorList) {
    checks::dns_label(errors, &path.child("name"), text(request, "name"));
    let (field_path, subrequests) = (path.child("firstAvailable"), list(request, "firstAvailable"));
    let detail = "exactly one of `exactly` or `firstAvailable` is required";
    match (has(request, "exactly"), !subrequests.is_empty()) {
        (false, false) => errors.push(FieldError::required(path, detail)),
        (true, true) => {
            let detail = format!("{detail}, but multiple fields are set");
            errors.push(FieldError::invalid(path, Value::Null, detail));
        }
        (true, false) => check_devices(field(request, "exactly"), &path.child("exactly"), errors),
        (false, true) => check_subrequests(subrequests, &field_path, errors),
    }
}

fn check_subrequests(subrequests: &[Value], path: &Path, errors: &mut ErrorList) {
    check_size(subrequests, SUBREQUESTS_MAX, path, errors);
    let mut seen = HashSet::new();
    for (index, subrequest) in subrequests.iter().enumerate() {
        let path = path.index(index);
        let name = text(subrequest, "name");
        checks::dns_label(errors, &path.child("name"), name);
        check_devices(subrequest, &path, errors);
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, name));
        }
    }
}

/// Validates the device class, selectors, count and tolerations of an exact request or a subrequest.
fn check_devices(request: &Value, path: &Path, errors: &mut ErrorList) {
    let (field_path, class) = (path.child("deviceClassName"), text(request, "deviceClassName"));
    if checks::required(errors, &field_path, class) {
        checks::dns_subdomain(errors, &field_path, class);
    }

    check_selectors(list(request, "selectors"), &path.child("selectors"), errors);
    let count = int(request, "count").unwrap_or_default();
    match text(request, "allocationMode") {
        "All" if count != 0 => {
            let detail = "must not be specified when allocationMode is 'All'";
            errors.push(FieldError::invalid(&path.child("count"), count, detail));
        }
        "ExactCount" if count <= 0 => {
            errors.push(FieldError::invalid(&path.child("count"), count, "must be greater than zero"));
        }
        "All" | "ExactCount" => {}
        other => checks::one_of(errors, &path.child("allocationMode"), other, &["All", "ExactCount"]),
    }

    let (field_path, tolerations) = (path.child("tolerations"), list(request, "tolerations"));
    check_size(tolerations, TOLERATIONS_MAX, &field_path, errors);
    for (index, toleration) in tolerations.iter().enumerate() {
        check_toleration(toleration, &field_path.index(index), errors);
    }
}

/// Compiles and type-checks CEL device selectors.
pub(super) fn check_selectors(selectors: &[Value], path: &Path, errors: &mut ErrorList) {
    check_size(selectors, REQUESTS_MAX, path, errors);
    for (index, selector) in selectors.iter().enumerate() {
        let path = path.index(index).child("cel");
        if !has(selector, "cel") {
            errors.push(FieldError::required(&path, ""));
            continue;
        }

        let (path, expression) = (path.child("expression"), text(field(selector, "cel"), "expression"));
        if expression.len() > EXPRESSION_MAX {
            errors.push(FieldError::too_long(&path, EXPRESSION_MAX));
            continue;
        }

        let problem = match cel::Program::compile(expression, &cel::device::environment()) {
            Err(error) => Some(format!("compilation failed: {error}")),
            Ok(program) => Some(program.result_type())
                .filter(|ty| !matches!(ty, Type::Bool | Type::Dyn))
                .map(|ty| format!("must evaluate to bool or the unknown type, not {}", ty.name())),
        };
        if let Some(detail) = problem {
            errors.push(FieldError::invalid(&path, expression, detail));
        }
    }
}

fn check_toleration(toleration: &Value, path: &Path, errors: &mut ErrorList) {
    let [key, operator, value, effect] = ["key", "operator", "value", "effect"].map(|name| text(toleration, name));
    if !key.is_empty() {
        checks::label_name(errors, &path.child("key"), key);
    }

    let field_path = path.child("value");
    match operator {
        "Exists" if !value.is_empty() => {
            errors.push(FieldError::invalid(&field_path, value, "must be empty for operator `Exists`"));
        }
        "Exists" => {}
        "Equal" => checks::invalid(errors, &field_path, value, names::is_label_value(value)),
        other => checks::required_one_of(errors, &path.child("operator"), other, &["Equal", "Exists"]),
    }

    if !effect.is_empty() {
        checks::one_of(errors, &path.child("effect"), effect, &["NoExecute", "NoSchedule", "None"]);
    }
}

fn check_constraint(constraint: &Value, request_names: &Names<'_>, path: &Path, errors: &mut ErrorList) {
    check_names(list(constraint, "requests"), request_names, &path.child("requests"), errors);
    let set_fields: Vec<&str> =
        ["matchAttribute", "distinctAttribute"].into_iter().filter(|name| has(constraint, name)).collect();
    match set_fields.as_slice() {
        [name] => check_attribute(text(constraint, name), &path.child(name), errors),
        _ => {
            let detail =
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set";
            errors.push(FieldError::required(path, detail));
        }
    }
}

/// Validates a fully qualified attribute name.
fn check_attribute(name: &str, path: &Path, errors: &mut ErrorList) {
    check_qualified(name, path, errors);
    if !name.contains('/') {
        let detail = "a fully qualified name must be a domain and a name separated by a slash";
        errors.push(FieldError::invalid(path, name, detail));
    }
}

/// Validates an attribute or capacity name, whose domain is optional.
pub(super) fn check_qualified(name: &str, path: &Path, errors: &mut ErrorList) {
    let Some((domain, id)) = name.split_once('/') else {
        check_id(name, path, errors);
        return;
    };

    if domain.is_empty() {
        errors.push(FieldError::required(path, "the domain must not be empty"));
    } else {
        check_driver(domain, path, errors);
    }

    if id.is_empty() {
        errors.push(FieldError::required(path, "the name must not be empty"));
    } else {
        check_id(id, path, errors);
    }
}

fn check_id(id: &str, path: &Path, errors: &mut ErrorList) {
    const ID_MAX: usize = 32;
    if id.len() > ID_MAX {
        errors.push(FieldError::too_long(path, ID_MAX));
    }
    checks::invalid(errors, path, id, names::is_c_identifier(id));
}

/// Validates an opaque driver configuration.
pub(super) fn check_config(config: &Value, path: &Path, errors: &mut ErrorList) {
    let Some(opaque) = non_null(config, "opaque") else {
        errors.push(FieldError::required(&path.child("opaque"), ""));
        return;
    };
    let path = path.child("opaque");
    check_driver(text(opaque, "driver"), &path.child("driver"), errors);
    check_parameters(field(opaque, "parameters"), &path.child("parameters"), errors);
}

/// Validates a DRA driver name.
pub(super) fn check_driver(name: &str, path: &Path, errors: &mut ErrorList) {
    if checks::required(errors, path, name) {
        if name.len() > names::LABEL_MAX {
            errors.push(FieldError::too_long(path, names::LABEL_MAX));
        }
        checks::dns_subdomain(errors, path, name);
    }
}

/// Opaque parameters must be a JSON object of limited size.
pub(super) fn check_parameters(parameters: &Value, path: &Path, errors: &mut ErrorList) {
    if parameters.is_null() {
        errors.push(FieldError::required(path, ""));
        return;
    }

    if !parameters.is_object() {
        errors.push(checks::rendered_error(
            ErrorKind::Invalid,
            path,
            "\"<value omitted>\"",
            "must be a valid JSON object",
        ));
    }

    if parameters.to_string().len() > PARAMETERS_MAX {
        errors.push(FieldError::too_long(path, PARAMETERS_MAX));
    }
}
