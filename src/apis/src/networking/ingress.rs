//! Validation for Ingress.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta, names,
};
use serde_json::{Value, json};

use crate::{
    checks,
    core::service::validate::check_load_balancer_status,
    json::{field, has, int, list, non_null, text},
    kind::Kind,
    metadata,
};

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const PATH_TYPES: &[&str] = &["Exact", "ImplementationSpecific", "Prefix"];

pub(crate) struct Ingress;

impl Kind for Ingress {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"loadBalancer": {}})
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
        let spec = field(object, "spec");
        if let (Some(annotation), Some(class)) =
            (meta::annotation(object, CLASS_ANNOTATION), non_null(spec, "ingressClassName"))
            && class != annotation
        {
            let path = Path::new("annotations").child(CLASS_ANNOTATION);
            errors.push(FieldError::invalid(
                &path,
                annotation,
                "must match `ingressClassName` when both are specified",
            ));
        }
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate_change(new, old, errors);
        if subresource != Some("status") {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            let load_balancer = |object| field(field(object, "status"), "loadBalancer");
            check_load_balancer_status(
                load_balancer(new),
                load_balancer(old),
                None,
                &Path::new("status").child("loadBalancer"),
                errors,
            );
        } else {
            validate(new, errors);
        }
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        if old.is_none()
            && meta::annotation(object, CLASS_ANNOTATION).is_some()
            && !has(field(object, "spec"), "ingressClassName")
        {
            warnings.push(format!(
                "annotation {} is deprecated, please use 'spec.ingressClassName' instead",
                quoted(CLASS_ANNOTATION)
            ));
        }
    }
}

fn quoted(text: &str) -> String {
    apimachinery::gotext::quote(text)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let (path, spec) = (Path::new("spec"), field(object, "spec"));
    let rules = list(spec, "rules");
    if rules.is_empty() && !has(spec, "defaultBackend") {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid(&path, field(spec, "rules").clone(), detail));
    }

    if has(spec, "defaultBackend") {
        check_backend(field(spec, "defaultBackend"), &path.child("defaultBackend"), errors);
    }
    for (index, rule) in rules.iter().enumerate() {
        check_rule(rule, &path.child("rules").index(index), errors);
    }

    for (index, tls) in list(spec, "tls").iter().enumerate() {
        let path = path.child("tls").index(index);
        for (index, host) in list(tls, "hosts").iter().enumerate() {
            check_host(host.as_str().unwrap_or_default(), &path.child("hosts").index(index), errors);
        }
        let secret = text(tls, "secretName");
        if !secret.is_empty() {
            checks::dns_subdomain(errors, &path.child("secretName"), secret);
        }
    }

    if has(spec, "ingressClassName") {
        checks::dns_subdomain(errors, &path.child("ingressClassName"), text(spec, "ingressClassName"));
    }
}

fn check_host(host: &str, path: &Path, errors: &mut ErrorList) {
    let problems =
        if host.contains('*') { names::is_wildcard_dns1123_subdomain(host) } else { names::is_dns1123_subdomain(host) };
    checks::invalid(errors, path, host, problems);
}

fn check_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let host = text(rule, "host");
    if !host.is_empty() {
        let path = path.child("host");
        if apimachinery::cidr::parse_ip_sloppy(host).is_some() {
            errors.push(FieldError::invalid(&path, host, "must be a DNS name, not an IP address"));
        }
        check_host(host, &path, errors);
    }

    if has(rule, "http") {
        let path = path.child("http").child("paths");
        let paths = list(field(rule, "http"), "paths");
        if paths.is_empty() {
            errors.push(FieldError::required(&path, ""));
        }
        for (index, http_path) in paths.iter().enumerate() {
            check_path(http_path, &path.index(index), errors);
        }
    }
}

fn check_path(http_path: &Value, path: &Path, errors: &mut ErrorList) {
    let (url_path, field_path) = (text(http_path, "path"), path.child("path"));
    let mut reject = |detail: &str| errors.push(FieldError::invalid(&field_path, url_path, detail));
    if !has(http_path, "pathType") {
        errors.push(FieldError::required(&path.child("pathType"), "pathType must be specified"));
        return;
    }

    match text(http_path, "pathType") {
        "Exact" | "Prefix" => {
            if !url_path.starts_with('/') {
                reject("must be an absolute path");
            }

            for part in ["//", "/./", "/../", "%2f", "%2F"] {
                if url_path.contains(part) {
                    reject(&format!("must not contain '{part}'"));
                }
            }

            for end in ["/..", "/."] {
                if url_path.ends_with(end) {
                    reject(&format!("cannot end with '{end}'"));
                }
            }
        }
        "ImplementationSpecific" => {
            if !url_path.is_empty() && !url_path.starts_with('/') {
                reject("must be an absolute path");
            }
        }
        other => errors.push(FieldError::not_supported(&path.child("pathType"), other, PATH_TYPES)),
    }

    check_backend(field(http_path, "backend"), &path.child("backend"), errors);
}

fn check_backend(backend: &Value, path: &Path, errors: &mut ErrorList) {
    match (has(backend, "resource"), has(backend, "service")) {
        (true, true) => errors.push(FieldError::invalid(path, "", "cannot set both resource and service backends")),
        (true, false) => check_reference(field(backend, "resource"), &path.child("resource"), errors),
        (false, true) => check_service(field(backend, "service"), path, errors),
        (false, false) => errors.push(FieldError::invalid(path, "", "resource or service backend is required")),
    }
}

fn check_service(service: &Value, backend: &Path, errors: &mut ErrorList) {
    let path = backend.child("service");
    let name = text(service, "name");
    if checks::required(errors, &path.child("name"), name) {
        checks::dns_label(errors, &path.child("name"), name);
    }

    let (path, port) = (path.child("port"), field(service, "port"));
    let (name, number) = (text(port, "name"), int(port, "number").unwrap_or_default());
    match (name, number) {
        ("", 0) => errors.push(FieldError::required(backend, "port name or number is required")),
        ("", number) => checks::port_number(errors, &path.child("number"), number),
        (name, 0) => checks::invalid(errors, &path.child("name"), name, names::is_valid_port_name(name)),
        _ => errors.push(FieldError::invalid(backend, "", "cannot set both port name & port number")),
    }
}

/// Validates a `TypedLocalObjectReference`.
pub(crate) fn check_reference(reference: &Value, path: &Path, errors: &mut ErrorList) {
    if has(reference, "apiGroup") {
        checks::dns_subdomain(errors, &path.child("apiGroup"), text(reference, "apiGroup"));
    }
    for name in ["kind", "name"] {
        let (path, value) = (path.child(name), text(reference, name));
        if checks::required(errors, &path, value) {
            checks::invalid(errors, &path, value, names::is_path_segment_name(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_for(spec: Value) -> Vec<String> {
        let object = json!({"metadata": {"name": "i"}, "spec": spec});
        let errors = crate::validate_create("networking.k8s.io", "Ingress", &object);
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn ingress_path_must_be_valid_and_have_one_backend() {
        let path = |path: &str, kind: &str, backend: Value| {
            errors_for(
                json!({"rules": [{"host": "*.a.example", "http": {"paths": [{"path": path, "pathType": kind, "backend": backend}]}}]}),
            )
        };

        let service = json!({"service": {"name": "s", "port": {"number": 80}}});
        assert!(path("/a", "Prefix", service.clone()).is_empty());
        assert!(path("", "ImplementationSpecific", service.clone()).is_empty());
        assert_eq!(path("/a//b/..", "Exact", service.clone()).len(), 2);
        assert_eq!(path("/", "x", service).len(), 1);
        assert_eq!(path("/", "Exact", json!({})), ["spec.rules[0].http.paths[0].backend: Invalid value"]);
        assert_eq!(path("/", "Exact", json!({"resource": {"kind": "K"}})).len(), 1);
        assert_eq!(errors_for(json!({})), ["spec: Invalid value"]);
    }
}
