//! Validation for ServiceCIDR, which defines the ranges that cluster IPs are allocated from.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::{
    checks, ip,
    json::{field, list},
    kind::Kind,
};

pub(crate) struct ServiceCidr;

impl Kind for ServiceCidr {
    fn has_status(&self) -> bool {
        true
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check_cidrs(list(field(object, "spec"), "cidrs"), &Path::new("spec").child("cidrs"), errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            return;
        }

        let path = Path::new("spec").child("cidrs");
        let new_cidrs = list(field(new, "spec"), "cidrs");
        let old_cidrs = list(field(old, "spec"), "cidrs");
        // A second IP family may be added. Removing one would bypass the protection of the IPs in use.
        if new_cidrs.len() != old_cidrs.len() && (old_cidrs.len(), new_cidrs.len()) != (1, 2) {
            errors.push(FieldError::invalid(&path, field(field(new, "spec"), "cidrs").clone(), checks::IMMUTABLE));
            return;
        }

        for (index, (cidr, stored)) in new_cidrs.iter().zip(old_cidrs).enumerate() {
            if cidr != stored {
                errors.push(FieldError::invalid(&path.index(index), cidr.clone(), checks::IMMUTABLE));
            }
        }

        if new_cidrs.len() != old_cidrs.len() {
            check_cidrs(new_cidrs, &path, errors);
        }
    }
}

fn check_cidrs(cidrs: &[Value], path: &Path, errors: &mut ErrorList) {
    let strings: Vec<&str> = cidrs.iter().map(|cidr| cidr.as_str().unwrap_or_default()).collect();
    match strings.as_slice() {
        [] => errors.push(FieldError::required(path, "at least one CIDR required")),
        [one, other]
            if ip::is_v6(one) == ip::is_v6(other)
                && strings.iter().all(|cidr| apimachinery::cidr::parse_sloppy(cidr).is_some()) =>
        {
            let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/96";
            errors.push(FieldError::invalid(path, cidrs.to_vec(), detail));
        }
        [_, _, _, ..] => {
            errors.push(FieldError::invalid(path, cidrs.to_vec(), "may only hold up to 2 values"));
            return;
        }
        _ => {}
    }

    for (index, cidr) in strings.iter().enumerate() {
        ip::check_cidr(errors, &path.index(index), cidr);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn at_most_one_cidr_per_ip_family() {
        let count = |cidrs: &[&str]| {
            let object = json!({"metadata": {"name": "s"}, "spec": {"cidrs": cidrs}});
            crate::validate_create("networking.k8s.io", "ServiceCIDR", &object).len()
        };
        assert_eq!(count(&["10.0.0.0/24"]), 0);
        assert_eq!(count(&["10.0.0.0/24", "2001:db8::/64"]), 0);
        assert_eq!(count(&["10.0.0.0/24", "10.1.0.0/24"]), 1);
        assert_eq!(count(&[]), 1);
    }

    #[test]
    fn ip_family_can_be_added_but_not_removed() {
        let object =
            |cidrs: &[&str]| json!({"metadata": {"name": "s", "resourceVersion": "1"}, "spec": {"cidrs": cidrs}});
        let single = object(&["10.0.0.0/24"]);
        let dual = object(&["10.0.0.0/24", "2001:db8::/64"]);
        assert!(crate::validate_update("networking.k8s.io", "ServiceCIDR", None, &dual, &single).is_empty());
        assert_eq!(crate::validate_update("networking.k8s.io", "ServiceCIDR", None, &single, &dual).len(), 1);
    }
}
