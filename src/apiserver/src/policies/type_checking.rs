//! Maintains `status.typeChecking` of ValidatingAdmissionPolicies (upstream's `validatingadmissionpolicy-status`
//! controller). The warnings are advice to the policy's author, and do not affect admission.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use apimachinery::{
    json::{array_at, str_field, strs_field},
    kinds,
};
use axum::body::Body;
use cel::{Environment, Program, Type};
use http::{Request, StatusCode, header};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::{GROUP, cel_types};
use crate::{
    cacher::Scope,
    core::Core,
    custom,
    endpoints::{body::Target, patch::APPLY_YAML},
    inprocess::InProcess,
    registry::meta,
    resources::{Resource, Table},
    schemas,
};

const RESOURCE: &str = "validatingadmissionpolicies";
const MANAGER: &str = "validatingadmissionpolicy-status";
/// Maximum number of kinds that one policy is checked against.
const KINDS_MAX: usize = 10;
/// Delay before a failed status update is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Type-checks every new generation of a policy, forever.
pub async fn run(core: Arc<Core>) {
    let Some(cache) = core.cacher.resource(GROUP, RESOURCE) else { return };
    let mut changes = cache.snapshot(&Scope::All).1;
    loop {
        let mut has_failed = false;
        for entry in cache.list(&Scope::All, None, |_| true).0 {
            let policy = entry.object();
            if policy["status"]["observedGeneration"].as_i64() < policy["metadata"]["generation"].as_i64() {
                has_failed |= !Box::pin(update_status(&core, &policy, entry.revision)).await;
            }
        }

        tokio::select! {
            () = changes.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if has_failed => {}
        }
    }
}

/// Applies the status of a policy that is at `revision`. Returns `false` if that needs a retry.
async fn update_status(core: &Arc<Core>, policy: &Value, revision: u64) -> bool {
    custom::sync_table(core).await;
    let (name, warnings) = (meta::str_field(policy, "name"), expression_warnings(&core.table(), policy));
    // Omitting a list that was applied before would remove `typeChecking` along with it.
    let is_first_check = policy["status"]["typeChecking"].is_null();
    let type_checking =
        if warnings.is_empty() && is_first_check { json!({}) } else { json!({"expressionWarnings": warnings}) };
    let status = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": name, "resourceVersion": revision.to_string()},
        "status": {"observedGeneration": policy["metadata"]["generation"], "typeChecking": type_checking},
    });

    let path = format!("/apis/{GROUP}/v1/{RESOURCE}/{name}/status?fieldManager={MANAGER}&force=true");
    let request = Request::patch(path).header(header::CONTENT_TYPE, APPLY_YAML).body(Body::from(status.to_string()));
    let Ok(request) = request else { return false };
    let user = auth::authn::service_account_user("kube-system", &format!("{MANAGER}-controller"), "");
    let Ok(response) = InProcess::new(core.clone(), user).oneshot(request).await;

    // A concurrent update or deletion triggers another reconcile.
    let code = response.status();
    let is_done = matches!(code, StatusCode::OK | StatusCode::CONFLICT | StatusCode::NOT_FOUND);
    if !is_done {
        tracing::warn!(policy = name, %code, "failed to update the status of an admission policy");
    }
    is_done
}

/// Compiles the validations of a policy against each kind that it names, and returns the errors.
fn expression_warnings(table: &Table, policy: &Value) -> Vec<Value> {
    let environments: Vec<_> = matched_kinds(table, policy)
        .into_iter()
        .map(|(kind, resource)| (kind, environment(table, policy, resource)))
        .collect();

    let mut warnings = Vec::new();
    for (index, validation) in array_at(policy, "/spec/validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let expression = str_field(validation, field);
            if expression.trim().is_empty() {
                continue;
            }

            let errors = environments.iter().filter_map(|((group, version, kind), env)| {
                Program::compile(expression, env)
                    .err()
                    .map(|error| format!("{group}/{version}, Kind={kind}: {error}\n"))
            });
            let warning = errors.collect::<Vec<_>>().join("\n");
            if !warning.is_empty() {
                warnings.push(json!({"fieldRef": format!("spec.validations[{index}].{field}"), "warning": warning}));
            }
        }
    }
    warnings
}

/// Returns the resources that the policy's rules name without wildcards, by group, version and kind.
fn matched_kinds<'t>(table: &'t Table, policy: &Value) -> BTreeMap<(&'t str, &'t str, &'t str), &'t Resource> {
    let mut kinds = BTreeMap::new();
    for rule in array_at(policy, "/spec/matchConstraints/resourceRules") {
        let names = |field: &str, name: &str| strs_field(rule, field).any(|listed| listed == name);
        for group in table.groups().filter(|group| names("apiGroups", group)) {
            let versions = table.versions(group).iter().filter(|version| names("apiVersions", version));
            for resource in versions.flat_map(|version| table.resources(group, version)) {
                if names("resources", &resource.name) && kinds.len() < KINDS_MAX {
                    kinds.insert((group, resource.version.as_str(), resource.kind.as_str()), &**resource);
                }
            }
        }
    }
    kinds
}

/// Builds the policy's environment, with types for the variables that are `dyn` during admission.
fn environment(table: &Table, policy: &Value, resource: &Resource) -> Environment {
    let param_kind = &policy["spec"]["paramKind"];
    let (group, version) = kinds::split_api_version(str_field(param_kind, "apiVersion"));
    let params = table.resources(group, version).iter().find(|params| param_kind["kind"] == params.kind.as_str());

    let object = cel_type(resource);
    let mut env =
        apis::environment(true, param_kind.is_object()).with("object", object.clone()).with("oldObject", object);
    for (variable, resource) in [("params", params), ("namespaceObject", table.find("", "v1", "namespaces"))] {
        if let Some(resource) = resource {
            env = env.with(variable, cel_type(resource));
        }
    }
    apis::with_variables(&env, array_at(policy, "/spec/variables"))
}

fn cel_type(resource: &Resource) -> Type {
    let schema = schemas::lookup(&Target::for_resource(resource));
    schema.map_or(Type::Dyn, |schema| cel_types::of_kind(&schema, &resource.kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first line of the warning for an expression in a policy with ConfigMap parameters.
    fn warning(group: &str, resource: &str, expression: &str) -> Option<String> {
        let policy = json!({"spec": {
            "matchConstraints": {"resourceRules": [{"apiGroups": [group], "apiVersions": ["v1"], "resources": [resource]}]},
            "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "variables": [{"name": "replicas", "expression": "object.spec.replicas"}],
            "validations": [{"expression": expression}],
        }});
        let warnings = expression_warnings(&Table::builtin(), &policy);
        Some(str_field(warnings.first()?, "warning").lines().next()?.to_owned())
    }

    #[test]
    fn well_typed_expressions_have_no_warning() {
        for expression in [
            "object.spec.replicas <= int(params.data.max) && variables.replicas >= oldObject.spec.replicas",
            "object.metadata.namespace == object.metadata.__namespace__ && 'a' in namespaceObject.metadata.labels",
            "object.spec.template.spec.containers.all(c, c.image.startsWith('a') && has(c.resources.limits.cpu))",
            "object.spec.strategy.rollingUpdate.maxSurge == '25%' && object.kind == 'Deployment'",
        ] {
            assert_eq!(warning("apps", "deployments", expression), None, "{expression}");
        }

        let recursive = "object.spec.versions[0].schema.openAPIV3Schema.not.not.type == 'object'";
        assert_eq!(warning("apiextensions.k8s.io", "customresourcedefinitions", recursive), None);
    }

    #[test]
    fn type_errors_name_the_kind_and_position() {
        for (expression, error) in [
            ("object.replicas > 1", "1:7: undefined field 'replicas'"),
            ("params.spec.max > 1", "1:7: undefined field 'spec'"),
            ("variables.replicas > '1'", "1:20: found no matching overload for '_>_' applied to '(int, string)'"),
        ] {
            let expected = format!("apps/v1, Kind=Deployment: ERROR: <input>:{error}");
            assert_eq!(warning("apps", "deployments", expression), Some(expected));
        }
    }

    #[test]
    fn wildcards_and_subresources_are_not_checked() {
        for (group, resource) in [("*", "deployments"), ("apps", "*"), ("apps", "deployments/scale")] {
            assert_eq!(warning(group, resource, "object.replicas > 1"), None);
        }
    }
}
