//! Resolves the `claimRef` of a PV.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::plan::{claim_ref, is_released};
use crate::framework::{CachedApi, Key, is_not_found};

/// Returns the PVC with the name in the PV's `claimRef`.
///
/// Releasing a PV can delete its data, and the cache of PVCs may lag behind that of PVs. So the API server confirms a miss.
pub(super) async fn resolve(
    claims: &CachedApi<PersistentVolumeClaim>,
    volume: &PersistentVolume,
) -> kube::Result<Option<Arc<PersistentVolumeClaim>>> {
    let Some(reference) = claim_ref(volume) else { return Ok(None) };
    let namespace = reference.namespace.as_deref().unwrap_or_default();
    let name = reference.name.as_deref().unwrap_or_default();
    let key = Key::new(namespace, name);
    let cached = claims.cache().get(&key);

    let uid = reference.uid.as_deref().filter(|uid| !uid.is_empty());
    let is_missing = uid.is_some() && cached.as_ref().and_then(|claim| claim.metadata.uid.as_deref()) != uid;
    if !is_missing || is_released(volume) || namespace.is_empty() || name.is_empty() {
        return Ok(cached);
    }

    match claims.get(&key).await {
        Ok(claim) => Ok(Some(Arc::new(claim))),
        Err(error) if is_not_found(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use component_base::SystemClock;
    use kube::{Client, client::Body};
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::framework::Informer;

    /// Resolves the reference of a bound PV with an empty cache, against a server that always sends this response.
    async fn resolve_with(code: u16, body: Value) -> kube::Result<Option<Arc<PersistentVolumeClaim>>> {
        let server = tower::service_fn(move |_| {
            let response = http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        let claims = CachedApi::new(Client::new(server, "default"), Informer::new(), Arc::new(SystemClock));

        let reference = json!({"namespace": "n", "name": "c", "uid": "u"});
        let volume = from_value(json!({"spec": {"claimRef": reference}, "status": {"phase": "Bound"}})).unwrap();
        resolve(&claims, &volume).await
    }

    #[tokio::test]
    async fn claim_that_the_cache_lacks_is_missing_only_if_the_server_confirms_it() {
        let claim = json!({"metadata": {"namespace": "n", "name": "c", "uid": "u"}});
        assert!(resolve_with(200, claim).await.unwrap().is_some());

        let failure = |code: u16, reason: &str| json!({"status": "Failure", "code": code, "reason": reason});
        assert!(resolve_with(404, failure(404, "NotFound")).await.unwrap().is_none());
        assert!(resolve_with(500, failure(500, "InternalError")).await.is_err());
    }
}
