//! Defaulting and validation for NetworkPolicy.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use serde_json::{Value, json};

use crate::{
    checks, ip,
    json::{default, field, for_each_item, has, int, list, text, with_field},
    kind::Kind,
    labels::{self, Values},
};

pub(crate) struct NetworkPolicy;

impl Kind for NetworkPolicy {
    fn has_generation(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            for name in ["ingress", "egress"] {
                for_each_item(spec, name, |rule| for_each_item(rule, "ports", |port| default(port, "protocol", "TCP")));
            }
            default(spec, "podSelector", json!({}));
            if list(spec, "policyTypes").is_empty() {
                spec["policyTypes"] =
                    if list(spec, "egress").is_empty() { json!(["Ingress"]) } else { json!(["Ingress", "Egress"]) };
            }
        });
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(field(object, "spec"), &Value::Null, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        validate(field(new, "spec"), field(old, "spec"), errors);
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        let spec = field(object, "spec");
        for (path, peer) in peers(spec) {
            let path = path.child("ipBlock");
            let block = field(peer, "ipBlock");
            ip::warn_cidr(&path.child("cidr"), text(block, "cidr"), warnings);
            for (index, cidr) in list(block, "except").iter().enumerate() {
                ip::warn_cidr(&path.child("except").index(index), cidr.as_str().unwrap_or_default(), warnings);
            }
        }
    }
}

/// For each direction, the field with its rules and the field with a rule's peers.
const DIRECTIONS: [(&str, &str); 2] = [("ingress", "from"), ("egress", "to")];

fn peers(spec: &Value) -> impl Iterator<Item = (Path, &Value)> {
    DIRECTIONS.into_iter().flat_map(move |(name, peers)| {
        list(spec, name).iter().enumerate().flat_map(move |(index, rule)| {
            let path = Path::new("spec").child(name).index(index).child(peers);
            list(rule, peers).iter().enumerate().map(move |(index, peer)| (path.index(index), peer))
        })
    })
}

fn selectors(spec: &Value) -> impl Iterator<Item = &Value> {
    let peer_selectors =
        peers(spec).flat_map(|(_, peer)| [field(peer, "podSelector"), field(peer, "namespaceSelector")]);
    peer_selectors.chain([field(spec, "podSelector")])
}

fn validate(spec: &Value, old: &Value, errors: &mut ErrorList) {
    // An object stored with invalid label values may keep them.
    let values = if selectors(old).any(labels::has_invalid_value) { Values::Any } else { Values::Checked };

    let stored: HashSet<&str> = peers(old)
        .map(|(_, peer)| field(peer, "ipBlock"))
        .flat_map(|block| list(block, "except").iter().chain([field(block, "cidr")]))
        .filter_map(Value::as_str)
        .collect();
    let path = Path::new("spec");
    labels::check_selector_with(errors, &path.child("podSelector"), field(spec, "podSelector"), values);

    for (name, peers) in DIRECTIONS {
        for (index, rule) in list(spec, name).iter().enumerate() {
            let path = path.child(name).index(index);
            for (index, port) in list(rule, "ports").iter().enumerate() {
                check_port(port, &path.child("ports").index(index), errors);
            }
            for (index, peer) in list(rule, peers).iter().enumerate() {
                check_peer(peer, values, &stored, &path.child(peers).index(index), errors);
            }
        }
    }

    let path = path.child("policyTypes");
    let types = list(spec, "policyTypes");
    if types.len() > 2 {
        errors.push(FieldError::invalid(&path, types.to_vec(), "may not specify more than two policyTypes"));
        return;
    }

    for (index, kind) in types.iter().enumerate() {
        checks::one_of(errors, &path.index(index), kind.as_str().unwrap_or_default(), &["Ingress", "Egress"]);
    }
}

fn check_port(port: &Value, path: &Path, errors: &mut ErrorList) {
    if has(port, "protocol") {
        checks::one_of(errors, &path.child("protocol"), text(port, "protocol"), &["TCP", "UDP", "SCTP"]);
    }

    let field_path = path.child("port");
    let end_path = path.child("endPort");
    let end = int(port, "endPort");
    let value = field(port, "port");
    let reject_end_port = |detail: &str, errors: &mut ErrorList| {
        if let Some(end) = end {
            errors.push(FieldError::invalid(&end_path, end, detail));
        }
    };

    if value.is_null() {
        reject_end_port("may not be specified when `port` is not specified", errors);
    } else if let Some(name) = value.as_str() {
        reject_end_port("may not be specified when `port` is non-numeric", errors);
        checks::invalid(errors, &field_path, name, names::is_valid_port_name(name));
    } else {
        let number = value.as_i64().unwrap_or_default();
        if let Some(end) = end {
            if end < number {
                // kube-apiserver quotes `port` here, not `endPort`.
                errors.push(FieldError::invalid(&end_path, number, "must be greater than or equal to `port`"));
            }
            checks::port_number(errors, &end_path, end);
        }
        checks::port_number(errors, &field_path, number);
    }
}

fn check_peer(peer: &Value, values: Values, stored: &HashSet<&str>, path: &Path, errors: &mut ErrorList) {
    let mut selected = false;
    for name in ["podSelector", "namespaceSelector"] {
        if has(peer, name) {
            selected = true;
            labels::check_selector_with(errors, &path.child(name), field(peer, name), values);
        }
    }

    if has(peer, "ipBlock") {
        check_ip_block(field(peer, "ipBlock"), stored, &path.child("ipBlock"), errors);
        if selected {
            errors.push(FieldError::forbidden(path, "may not specify both ipBlock and another peer"));
        }
    } else if !selected {
        errors.push(FieldError::required(path, "must specify a peer"));
    }
}

fn check_ip_block(block: &Value, stored: &HashSet<&str>, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("cidr");
    let cidr = text(block, "cidr");
    if !checks::required(errors, &field_path, cidr) {
        return;
    }

    let before = errors.len();
    ip::check_cidr_legacy(errors, &field_path, cidr, stored);
    if errors.len() > before {
        return;
    }

    let field_path = path.child("except");
    for (index, except) in list(block, "except").iter().enumerate() {
        let field_path = field_path.index(index);
        let except = except.as_str().unwrap_or_default();
        let before = errors.len();
        ip::check_cidr_legacy(errors, &field_path, except, stored);
        if errors.len() == before && !ip::contains_strictly(cidr, except) {
            errors.push(FieldError::invalid(&field_path, except, "must be a strict subset of `cidr`"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_for(spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "p"}, "spec": spec});
        crate::set_defaults("networking.k8s.io", "v1", "NetworkPolicy", &mut object);
        let errors = crate::validate_create("networking.k8s.io", "NetworkPolicy", &object);
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn ports_and_peers_must_be_complete() {
        let rule = |rule: Value| errors_for(json!({"ingress": [rule]}));
        assert!(rule(json!({"ports": [{"port": 80, "endPort": 81}, {"port": "http"}, {}]})).is_empty());
        assert_eq!(rule(json!({"ports": [{"endPort": 81}]})), ["spec.ingress[0].ports[0].endPort: Invalid value"]);
        assert_eq!(rule(json!({"ports": [{"port": 80, "endPort": 79}]})).len(), 1);
        assert_eq!(rule(json!({"from": [{}]})), ["spec.ingress[0].from[0]: Required value"]);
        let block = |cidr: &str, except: &str| rule(json!({"from": [{"ipBlock": {"cidr": cidr, "except": [except]}}]}));
        assert!(block("10.0.0.0/8", "10.1.0.0/16").is_empty());
        assert_eq!(block("10.0.0.0/8", "10.0.0.0/8"), ["spec.ingress[0].from[0].ipBlock.except[0]: Invalid value"]);
        assert_eq!(block("10.0.0.0/8", "11.0.0.0/16").len(), 1);
    }

    #[test]
    fn policy_types_default_from_rules() {
        let types = |spec: Value| {
            let mut object = json!({"spec": spec});
            crate::set_defaults("networking.k8s.io", "v1", "NetworkPolicy", &mut object);
            object["spec"]["policyTypes"].clone()
        };
        assert_eq!(types(json!({})), json!(["Ingress"]));
        assert_eq!(types(json!({"egress": [{}]})), json!(["Ingress", "Egress"]));
        assert_eq!(types(json!({"policyTypes": ["Egress"]})), json!(["Egress"]));
    }
}
