//! The `ServiceAccount` plugin: defaults a Pod's service account, mounts its token unless the Pod or the account opts
//! out, and enforces the account's mountable secrets.

use apimachinery::{
    json::str_field,
    pod_spec::{self, ContainerView},
    status::Status,
    typed_view,
};
use auth::ObjectReader;
use component_base::SharedEntropy;
use component_helpers::messages;
use k8s_openapi::api::core::v1::{PodSpec, ServiceAccount};
use serde_json::{Value, json};

use crate::{
    Operation, Request,
    pod_cache::{MIRROR_ANNOTATION, PodCache},
};

/// The directory in which the token, the CA certificate and the namespace name are mounted.
const TOKEN_MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The lifetime of a mounted token. The kubelet rotates it.
const TOKEN_EXPIRATION_SECONDS: i64 = 3607;

/// Sets a new Pod's service account, token volume and default image pull secrets.
pub fn admit(
    request: &mut Request<'_>,
    pods: &PodCache,
    reader: &dyn ObjectReader,
    entropy: &SharedEntropy,
) -> Result<(), Status> {
    if !request.creates("pods") {
        return Ok(());
    }
    let Some(pod) = pods.pod(request)?.filter(|pod| pod.annotation(MIRROR_ANNOTATION).is_none()) else { return Ok(()) };

    let namespace = request.namespace;
    let name = pod.spec.service_account_name.as_deref().filter(|name| !name.is_empty()).unwrap_or("default");
    let Some(account_json) = reader.get("", "serviceaccounts", namespace, name) else {
        let reason = format!(
            "error looking up service account {namespace}/{name}: {}",
            messages::service_account_not_found(name)
        );
        return Err(request.forbidden(&reason));
    };
    let account: ServiceAccount = request.decode(&account_json, typed_view::decode_without_metadata)?;
    let automount =
        pod.spec.automount_service_account_token.or(account.automount_service_account_token).unwrap_or(true);
    let inherits_pull_secrets = pod.spec.image_pull_secrets.as_ref().is_none_or(Vec::is_empty)
        && account.image_pull_secrets.is_some_and(|secrets| !secrets.is_empty());

    let Some(pod_json) = request.object.as_deref_mut().filter(|pod| pod["spec"].is_object()) else { return Ok(()) };
    pod_json["spec"]["serviceAccountName"] = name.into();
    pod_json["spec"]["serviceAccount"] = name.into();
    if automount {
        mount_token(pod_json, entropy);
    }
    if inherits_pull_secrets {
        pod_json["spec"]["imagePullSecrets"] = account_json["imagePullSecrets"].clone();
    }
    Ok(())
}

/// Rejects a mirror Pod that references any Secret or service account. If the Pod's account has the
/// `kubernetes.io/enforce-mountable-secrets` annotation, rejects references to Secrets that the account does not list.
pub fn validate(request: &Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<(), Status> {
    let check_secrets = match (request.group, request.resource, request.subresource, request.operation) {
        ("", "pods", "", Operation::Create) => check_pod_secrets,
        ("", "pods", "ephemeralcontainers", Operation::Update) => check_ephemeral_container_secrets,
        _ => return Ok(()),
    };
    let Some(pod) = pods.pod(request)? else { return Ok(()) };
    if pod.annotation(MIRROR_ANNOTATION).is_some() {
        return check_mirror_pod(&pod.spec).map_err(|reason| request.forbidden(reason));
    }

    let name = pod.spec.service_account_name.as_deref().unwrap_or_default();
    let Some(account) = reader.get("", "serviceaccounts", request.namespace, name) else { return Ok(()) };
    let account: ServiceAccount = request.decode(&account, typed_view::decode)?;
    let enforce =
        account.metadata.annotations.as_ref().and_then(|all| all.get("kubernetes.io/enforce-mountable-secrets"));
    // These are the spellings that Go's `strconv.ParseBool` reads as true.
    if !matches!(enforce.map(String::as_str), Some("1" | "t" | "T" | "true" | "TRUE" | "True")) {
        return Ok(());
    }
    check_secrets(&pod.spec, &account).map_err(|reason| request.forbidden(&reason))
}

fn check_mirror_pod(spec: &PodSpec) -> Result<(), &'static str> {
    if spec.service_account_name.as_ref().is_some_and(|name| !name.is_empty()) {
        return Err("a mirror pod may not reference service accounts");
    }

    if pod_spec::secret_names(spec).next().is_some() {
        return Err("a mirror pod may not reference secrets");
    }

    if pod_spec::projections(spec).any(|source| source.service_account_token.is_some()) {
        return Err("a mirror pod may not use ServiceAccountToken volume projections");
    }
    Ok(())
}

fn is_mountable(account: &ServiceAccount, secret: &str) -> bool {
    account.secrets.iter().flatten().any(|reference| reference.name.as_deref().unwrap_or_default() == secret)
}

fn check_pod_secrets(spec: &PodSpec, account: &ServiceAccount) -> Result<(), String> {
    let name = account.metadata.name.as_deref().unwrap_or_default();
    for source in spec.volumes.iter().flatten().filter_map(|volume| volume.secret.as_ref()) {
        let secret = source.secret_name.as_deref().unwrap_or_default();
        if !is_mountable(account, secret) {
            return Err(format!(
                "volume with secret.secretName=\"{secret}\" is not allowed because service account {name} does not reference that secret"
            ));
        }
    }

    for container in spec.init_containers.iter().flatten() {
        check_container_secrets("init container", container.into(), account)?;
    }
    for container in &spec.containers {
        check_container_secrets("container", container.into(), account)?;
    }

    for (index, secret) in spec.image_pull_secrets.iter().flatten().enumerate() {
        if !account.image_pull_secrets.iter().flatten().any(|allowed| allowed == secret) {
            return Err(format!(
                "imagePullSecrets[{index}].name=\"{}\" is not allowed because service account {name} does not reference that imagePullSecret",
                secret.name
            ));
        }
    }
    Ok(())
}

fn check_ephemeral_container_secrets(spec: &PodSpec, account: &ServiceAccount) -> Result<(), String> {
    let mut containers = spec.ephemeral_containers.iter().flatten();
    containers.try_for_each(|container| check_container_secrets("ephemeral container", container.into(), account))
}

fn check_container_secrets(kind: &str, container: ContainerView<'_>, account: &ServiceAccount) -> Result<(), String> {
    let Some((variable, secret)) = container.secret_refs().find(|(_, secret)| !is_mountable(account, secret)) else {
        return Ok(());
    };
    let source = variable.map_or_else(|| "envFrom".to_owned(), |variable| format!("envVar {variable}"));
    Err(format!(
        "{kind} {} with {source} referencing secret.secretName=\"{secret}\" is not allowed because service account {} does not reference that secret",
        container.name,
        account.metadata.name.as_deref().unwrap_or_default()
    ))
}

/// Mounts the projected token volume in every container that has nothing at [`TOKEN_MOUNT_PATH`]. Idempotent.
fn mount_token(pod: &mut Value, entropy: &SharedEntropy) {
    let volumes = pod["spec"]["volumes"].as_array();
    let existing =
        volumes.into_iter().flatten().find(|volume| str_field(volume, "name").starts_with("kube-api-access-"));
    let existing_name = existing.map(|volume| str_field(volume, "name").to_owned());
    let volume = existing_name.clone().unwrap_or_else(|| format!("kube-api-access-{}", entropy.suffix(5)));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        let containers = pod.pointer_mut(&format!("/spec/{list}")).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten().filter(|container| container.is_object()) {
            if container["volumeMounts"].is_null() {
                container["volumeMounts"] = json!([]);
            }
            let Some(mounts) = container["volumeMounts"].as_array_mut() else { continue };
            if mounts.iter().all(|mount| str_field(mount, "mountPath") != TOKEN_MOUNT_PATH) {
                mounts.push(json!({"name": volume, "readOnly": true, "mountPath": TOKEN_MOUNT_PATH}));
                mounted = true;
            }
        }
    }

    if !mounted || existing_name.is_some() {
        return;
    }

    let source = json!({"name": volume, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_EXPIRATION_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [
            {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}});

    if pod["spec"]["volumes"].is_null() {
        pod["spec"]["volumes"] = json!([]);
    }
    if let Some(volumes) = pod["spec"]["volumes"].as_array_mut() {
        volumes.push(source);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use apimachinery::json::str_at;
    use component_base::entropy::SeededEntropy;

    use super::*;

    fn pod_spec(spec: Value) -> PodSpec {
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn enforces_mountable_secrets() {
        let account =
            json!({"metadata": {"name": "sa"}, "secrets": [{"name": "own"}], "imagePullSecrets": [{"name": "pull"}]});
        let account = typed_view::decode(&account).unwrap();
        let check = |spec: Value| check_pod_secrets(&pod_spec(spec), &account);
        let variable = |secret: &str| json!({"containers": [{"name": "c", "env": [{"name": "V", "valueFrom": {"secretKeyRef": {"name": secret}}}]}]});
        assert_eq!(check(variable("own")), Ok(()));

        let expected = "container c with envVar V referencing secret.secretName=\"x\" is not allowed because service account \
                      sa does not reference that secret";
        assert_eq!(check(variable("x")), Err(expected.to_owned()));
        assert!(check(json!({"volumes": [{"name": "v", "secret": {"secretName": "x"}}]})).is_err());
        assert!(check(json!({"imagePullSecrets": [{"name": "pull"}]})).is_ok());
        assert!(check(json!({"imagePullSecrets": [{"name": "own"}]})).is_err());
    }

    #[test]
    fn mirror_pod_may_not_reference_accounts_or_secrets() {
        let check = |spec: Value| check_mirror_pod(&pod_spec(spec));
        assert!(check(json!({"volumes": [{"name": "v", "emptyDir": {}}]})).is_ok());
        assert!(check(json!({"serviceAccountName": "sa"})).is_err());
        assert!(check(json!({"volumes": [{"name": "v", "secret": {"secretName": "x"}}]})).is_err());
        assert!(check(json!({"containers": [{"envFrom": [{"secretRef": {"name": "x"}}]}]})).is_err());
        for plugin in ["cephfs", "cinder", "flexVolume", "iscsi", "rbd", "scaleIO", "storageos"] {
            assert!(check(json!({"volumes": [{plugin: {}}]})).is_ok(), "{plugin}");
            assert!(check(json!({"volumes": [{plugin: {"secretRef": {"name": "x"}}}]})).is_err(), "{plugin}");
        }
        assert!(check(json!({"volumes": [{"csi": {"nodePublishSecretRef": {"name": "x"}}}]})).is_err());
        assert!(check(json!({"volumes": [{"azureFile": {"secretName": "x"}}]})).is_err());
    }

    #[test]
    fn token_is_mounted_once_in_every_container() {
        let mut pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "volumeMounts": []}]}});
        let entropy: SharedEntropy = Arc::new(SeededEntropy::new(1));
        mount_token(&mut pod, &entropy);
        let once = pod.clone();
        mount_token(&mut pod, &entropy);
        assert_eq!(pod, once);

        let volume = str_at(&pod, "/spec/volumes/0/name").to_owned();
        assert!(volume.starts_with("kube-api-access-"));

        for container in pod["spec"]["containers"].as_array().expect("containers is an array") {
            assert_eq!(
                container["volumeMounts"],
                json!([{"name": volume, "readOnly": true, "mountPath": TOKEN_MOUNT_PATH}])
            );
        }
    }
}
