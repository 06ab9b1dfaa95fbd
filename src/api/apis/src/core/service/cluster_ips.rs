//! Defaulting and validation of a Service's cluster IPs and IP families.

use std::collections::HashSet;

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::{Value, json};

use super::{is_headless, spec_type};
use crate::{
    checks, ip,
    json::{default, field, has, list, text},
};

const FAMILIES: &[&str] = &["IPv4", "IPv6"];
const POLICIES: &[&str] = &["PreferDualStack", "RequireDualStack", "SingleStack"];
const SET_ONCE: &str = "may not change once set";

/// Derives `clusterIPs` from `clusterIP`, and defaults the IP families of a headless Service without a selector.
pub(super) fn infer(spec: &mut Value) {
    if spec_type(spec) == "ExternalName" {
        return;
    }
    let cluster_ip = text(spec, "clusterIP").to_owned();
    if !cluster_ip.is_empty() && list(spec, "clusterIPs").is_empty() {
        spec["clusterIPs"] = json!([cluster_ip]);
    }

    if is_headless(spec)
        && spec.get("selector").is_none_or(|selector| selector.as_object().is_none_or(serde_json::Map::is_empty))
    {
        // Its endpoints are managed externally and may use any family, even one that the cluster lacks.
        default(spec, "ipFamilyPolicy", "RequireDualStack");
        if list(spec, "ipFamilies").is_empty() {
            spec["ipFamilies"] = json!(["IPv4"]);
        }
        if let ([only], false) = (list(spec, "ipFamilies"), text(spec, "ipFamilyPolicy") == "SingleStack") {
            let other = if only == "IPv6" { "IPv4" } else { "IPv6" };
            spec["ipFamilies"] = json!([only, other]);
        }
    }
}

/// Validates the cluster IPs and IP families. The API server's allocator checks them against the cluster's CIDRs.
pub(super) fn check(spec: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::new("spec");
    if spec_type(spec) == "ExternalName" {
        for name in ["clusterIPs", "ipFamilies"] {
            if !list(spec, name).is_empty() {
                errors.push(FieldError::forbidden(&path.child(name), "may not be set for ExternalName services"));
            }
        }
        if has(spec, "ipFamilyPolicy") {
            let detail = "may not be set for ExternalName services";
            errors.push(FieldError::forbidden(&path.child("ipFamilyPolicy"), detail));
        }
        return errors;
    }

    check_syntax(spec, old, &path, &mut errors);
    if errors.is_empty() {
        check_single_stack(spec, &path, &mut errors);
    }
    errors
}

fn check_syntax(spec: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("clusterIPs");
    let addresses = list(spec, "clusterIPs");
    let invalid_list = |detail: &str| FieldError::invalid(&field_path, addresses.to_vec(), detail);
    let cluster_ip = text(spec, "clusterIP");
    match addresses {
        [] if !cluster_ip.is_empty() => errors.push(FieldError::required(&field_path, "")),
        [first, ..] if !cluster_ip.is_empty() && first != cluster_ip => {
            errors.push(invalid_list("first value must match `clusterIP`"))
        }
        [_, ..] if cluster_ip.is_empty() => {
            errors.push(invalid_list("must be empty when `clusterIP` is not specified"))
        }
        _ => {}
    }

    let mut seen = HashSet::new();
    for (index, family) in list(spec, "ipFamilies").iter().enumerate() {
        let family = family.as_str().unwrap_or_default();
        let field_path = path.child("ipFamilies").index(index);
        checks::one_of(errors, &field_path, family, FAMILIES);
        if !seen.insert(family) {
            errors.push(FieldError::duplicate(&field_path, family));
        }
    }

    if has(spec, "ipFamilyPolicy") {
        checks::one_of(errors, &path.child("ipFamilyPolicy"), text(spec, "ipFamilyPolicy"), POLICIES);
    }

    let stored: HashSet<&str> = list(old, "clusterIPs").iter().filter_map(Value::as_str).collect();
    let mut all_valid = true;
    for (index, address) in addresses.iter().enumerate() {
        let address = address.as_str().unwrap_or_default();
        let before = errors.len();
        if index == 0 && address == "None" {
            if addresses.len() > 1 {
                errors.push(invalid_list("'None' must be the first and only value"));
            }
        } else {
            ip::check_legacy(errors, &field_path.index(index), address, &stored);
        }
        all_valid &= errors.len() == before;
    }

    if addresses.len() > 2 {
        errors.push(invalid_list("may only hold up to 2 values"));
    }
    if !all_valid {
        return;
    }

    let is_v6 = |address: &Value| ip::is_v6(address.as_str().unwrap_or_default());
    if addresses.len() > 1 && addresses.iter().all(is_v6) | !addresses.iter().any(is_v6) {
        errors.push(invalid_list("may specify no more than one IP for each IP family"));
    }
    if is_headless(spec) {
        return;
    }

    for (index, (address, family)) in addresses.iter().zip(list(spec, "ipFamilies")).enumerate() {
        if (family == "IPv4" || family == "IPv6") && is_v6(address) != (family == "IPv6") {
            let family = family.as_str().unwrap_or_default();
            let detail = format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
            errors.push(FieldError::invalid(&field_path.index(index), address.clone(), detail));
        }
    }
}

fn check_single_stack(spec: &Value, path: &Path, errors: &mut ErrorList) {
    if !matches!(text(spec, "ipFamilyPolicy"), "" | "SingleStack") {
        return;
    }
    for (name, plural) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if list(spec, name).len() > 1 {
            let detail =
                format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {plural} are specified");
            errors.push(FieldError::invalid(&path.child("ipFamilyPolicy"), "SingleStack", detail));
        }
    }
}

/// The primary cluster IP and family are immutable. A secondary one may be added or removed.
pub(super) fn check_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    if [new, old].iter().any(|spec| spec_type(spec) == "ExternalName") || (is_headless(new) && is_headless(old)) {
        return;
    }
    let before = errors.len();
    check_list_update(new, old, "clusterIPs", "clusterIP", errors);
    if errors.len() == before {
        check_list_update(new, old, "ipFamilies", "ipFamily", errors);
    }
}

fn check_list_update(new: &Value, old: &Value, name: &str, singular: &str, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let field_path = path.child(name);
    let new_values = list(new, name);
    let old_values = list(old, name);
    let mut reject = |index: usize, detail: &str| {
        errors.push(FieldError::invalid(&field_path.index(index), new_values.to_vec(), detail));
    };
    if new_values.is_empty() && !old_values.is_empty() {
        reject(0, &format!("primary {singular} can not be unset"));
    }

    let compared = if new_values.len() == old_values.len() { new_values.len() } else { 1 };
    for (index, (new_value, old_value)) in new_values.iter().zip(old_values).enumerate().take(compared) {
        if new_value != old_value {
            reject(index, SET_ONCE);
        }
    }

    if old_values.len() == 2 && new_values.len() == 1 && text(new, "ipFamilyPolicy") != "SingleStack" {
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {singular}");
        errors.push(FieldError::invalid(&path.child("ipFamilyPolicy"), field(new, "ipFamilyPolicy").clone(), detail));
    }
}
