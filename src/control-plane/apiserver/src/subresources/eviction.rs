//! `pods/eviction`: deletes a Pod if its PodDisruptionBudget (PDB) allows it.

use std::sync::Arc;

use admission::Operation;
use apimachinery::{json::is_condition_true, selectors::LabelSelector, status::Status};
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Value, json};

use crate::{
    admit::Admission,
    cacher::{Entry, Scope},
    core::Core,
    encoding,
    endpoints::{
        Context, Failure, HandlerResult, Renderer, UpdatedObject, body, delete_object,
        options::{DeleteOptions, WriteOptions},
        update_object,
    },
    fail, keys,
    registry::{
        commit::{Mutation, Outcome},
        meta,
    },
    resources::Resource,
};

/// Maximum attempts when the PDB is concurrently modified.
const MAX_ATTEMPTS: usize = 16;
/// Maximum size of `status.disruptedPods`, the evictions that the disruption controller has not yet confirmed.
const DISRUPTED_MAX: usize = 2000;

/// Handles an eviction request.
pub async fn evict(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate_without_table(core, context, resource)?;
    let write = WriteOptions::parse(&context.uri, "CreateOptions")?;
    let bytes = body::read(request).await?;
    let target = body::Target { group: "policy".into(), version: "v1".into(), kind: "Eviction".into(), custom: None };
    let mut eviction =
        body::decode(core, &target, &context.headers, &bytes, write.field_validation, &context.warnings)?;
    let info = &context.info;
    if meta::str_field(&eviction, "name") != info.name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object").into());
    }

    core.cacher.sync().await?;
    let admission = Admission::new(core, context, resource, Some("eviction"), write.dry_run);
    admission.action(Operation::Create, &mut eviction).await?;

    let mut options = DeleteOptions::parse(&context.uri, eviction.get("deleteOptions"))?;
    options.dry_run |= write.dry_run;
    let pod = resource.cache(&core.cacher).get(&keys::object(&info.namespace, &info.name));
    let pod = pod.ok_or_else(|| Box::new(fail::not_found("", "pods", &info.name)))?;
    if is_subject_to_pdb(&pod.object()) {
        check_and_decrement(core, &pod, &info.namespace, options.dry_run).await?;
    }
    if !options.dry_run {
        add_disruption_condition(core, context, resource).await?;
    }

    delete_object(core, context, resource, &info.name, &options).await?;
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    renderer.write(StatusCode::CREATED, &status)
}

/// Terminal, pending and terminating Pods are exempt from PDBs.
fn is_subject_to_pdb(pod: &Value) -> bool {
    let phase = pod.pointer("/status/phase").and_then(Value::as_str).unwrap_or_default();
    !matches!(phase, "Succeeded" | "Failed" | "Pending") && meta::str_field(pod, "deletionTimestamp").is_empty()
}

/// Adds the `DisruptionTarget` condition to the Pod.
async fn add_disruption_condition(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
) -> Result<(), Failure> {
    let now = meta::time(core.clock.now());
    let transform = |pod: &Value| -> Result<Value, Failure> {
        let mut pod = pod.clone();
        let condition = json!({
            "type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI",
            "message": "Eviction API: evicting", "lastProbeTime": null, "lastTransitionTime": now,
            "observedGeneration": meta::number(&pod, "generation").unwrap_or(1),
        });
        if !pod["status"].is_object() {
            pod["status"] = json!({});
        }
        match pod["status"].get_mut("conditions").and_then(Value::as_array_mut) {
            Some(conditions) => {
                conditions.retain(|condition| condition["type"] != "DisruptionTarget");
                conditions.push(condition);
            }
            None => pod["status"]["conditions"] = json!([condition]),
        }
        Ok(pod)
    };

    let options = WriteOptions::default();
    update_object(core, context, resource, Some("status"), UpdatedObject::Computed(&transform), &options)
        .await
        .map(drop)
}

/// Decrements `disruptionsAllowed` of the Pod's PDB, if it has one. The write is conditional, so concurrent evictions
/// cannot share one disruption.
async fn check_and_decrement(core: &Core, pod: &Entry, namespace: &str, dry_run: bool) -> Result<(), Failure> {
    let Some(cache) = core.cacher.resource("policy", "poddisruptionbudgets") else { return Ok(()) };
    for _ in 0..MAX_ATTEMPTS {
        core.cacher.sync().await?;
        let (pdbs, _) = cache.list(&Scope::Namespace(namespace.to_owned()), None, |_| true);
        let matching: Vec<&Arc<Entry>> = pdbs
            .iter()
            .filter(|pdb| {
                let selector = pdb.object().pointer("/spec/selector").map(LabelSelector::from_value);
                selector.is_some_and(|selector| selector.is_ok_and(|selector| selector.matches(&pod.labels)))
            })
            .collect();

        let pdb = match matching.as_slice() {
            [] => return Ok(()),
            [pdb] => *pdb,
            _ => {
                let msg =
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Status::unknown(msg).into());
            }
        };
        let Some(updated) = decrement(&pdb.object(), &pod.object(), core.clock.now())? else { return Ok(()) };
        if dry_run {
            return Ok(());
        }

        let key = keys::full("policy", "poddisruptionbudgets", namespace, pdb.name());
        let mut mutation = Mutation::default();
        mutation.unchanged(key.clone(), pdb.revision).put(key, encoding::encode(&updated).stored().clone());
        let outcome = mutation.commit(&core.store).await.map_err(|error| Box::new(fail::store(&error)))?;
        if outcome != Outcome::Conflict {
            return Ok(());
        }
    }

    Err(pdb_violation("too many conflicts while updating the PodDisruptionBudget; try again", 10))
}

/// Returns the PDB with one disruption deducted, or `None` if an unready Pod can be evicted without one.
fn decrement(pdb: &Value, pod: &Value, now: jiff::Timestamp) -> Result<Option<Value>, Failure> {
    let name = meta::str_field(pdb, "name");
    let number = |field: &str| pdb.pointer(&format!("/status/{field}")).and_then(Value::as_i64).unwrap_or(0);

    if !is_condition_true(&pod["status"], "Ready") {
        let always = pdb.pointer("/spec/unhealthyPodEvictionPolicy") == Some(&json!("AlwaysAllow"));
        let healthy = number("currentHealthy") >= number("desiredHealthy") && number("desiredHealthy") > 0;
        if always || healthy {
            return Ok(None);
        }
    }

    let allowed = number("disruptionsAllowed");
    let forbidden = |msg: &str| -> Result<Option<Value>, Failure> {
        Err(fail::forbidden("policy", "poddisruptionbudgets", name, msg).into())
    };
    if number("observedGeneration") < meta::number(pdb, "generation").unwrap_or(0) {
        return Err(pdb_violation(
            &format!("The disruption budget {name} is still being processed by the server."),
            10,
        ));
    }

    if allowed < 0 {
        return forbidden("pdb disruptions allowed is negative");
    }
    if pdb.pointer("/status/disruptedPods").and_then(Value::as_object).is_some_and(|pods| pods.len() > DISRUPTED_MAX) {
        return forbidden("DisruptedPods map too big - too many evictions not confirmed by PDB controller");
    }

    if allowed == 0 {
        let text = format!(
            "The disruption budget {name} needs {} healthy pods and has {} currently",
            number("desiredHealthy"),
            number("currentHealthy")
        );
        return Err(pdb_violation(&text, 0));
    }

    let mut changed = pdb.clone();
    let status = &mut changed["status"];
    status["disruptionsAllowed"] = (allowed - 1).into();
    if !status["disruptedPods"].is_object() {
        status["disruptedPods"] = json!({});
    }

    status["disruptedPods"][meta::str_field(pod, "name")] = meta::time(now).into();
    let is_allowed_condition =
        |condition: &&mut Value| condition["type"] == "DisruptionAllowed" && condition["status"] == "True";
    let list = status.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten();
    for condition in list.filter(|_| allowed == 1).filter(is_allowed_condition) {
        condition["status"] = "False".into();
        condition["reason"] = "InsufficientPods".into();
        condition["lastTransitionTime"] = meta::time(now).into();
    }
    Ok(Some(changed))
}

fn pdb_violation(msg: &str, retry_after_seconds: u32) -> Failure {
    let mut details = json!({"causes": [{"reason": "DisruptionBudget", "message": msg}]});
    if retry_after_seconds > 0 {
        details["retryAfterSeconds"] = retry_after_seconds.into();
    }
    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
    Box::new(fail::status(429, "TooManyRequests", message, Some(details)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_decrements_pdb_until_exhausted() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let pdb = |allowed: i64, observed: i64| {
            json!({"metadata": {"name": "b", "generation": 2}, "status": {"disruptionsAllowed": allowed,
                "observedGeneration": observed, "desiredHealthy": 2, "currentHealthy": 1}})
        };
        let ready = json!({"metadata": {"name": "p"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let updated = decrement(&pdb(1, 2), &ready, now).unwrap().unwrap();
        assert_eq!(updated["status"]["disruptionsAllowed"], 0);
        assert_eq!(updated["status"]["disruptedPods"], json!({"p": "2026-01-01T00:00:00Z"}));

        for (pdb, cause) in [
            (pdb(0, 2), "The disruption budget b needs 2 healthy pods and has 1 currently"),
            (pdb(1, 1), "The disruption budget b is still being processed by the server."),
        ] {
            let failure = decrement(&pdb, &ready, now).unwrap_err();
            assert_eq!(failure.code(), 429);
            assert_eq!(failure.details.unwrap().causes[0].message, cause);
        }

        let mut lenient = pdb(0, 2);
        lenient["spec"] = json!({"unhealthyPodEvictionPolicy": "AlwaysAllow"});
        assert_eq!(decrement(&lenient, &json!({}), now).unwrap(), None);
    }
}
