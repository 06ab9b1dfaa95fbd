//! Enforces `runAsNonRoot`, including when only the image specifies the user.

use cri::v1;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{pod::PodExt, rpc::RpcError};

use crate::context::Context;

/// A violation of `runAsNonRoot`, or a failure to verify it. `location` names the Pod and the container.
#[derive(Debug, thiserror::Error)]
pub enum NonRootError {
    #[error("container's runAsUser breaks non-root policy {location}")]
    RunAsUser { location: String },
    #[error("container has runAsNonRoot and image will run as root {location}")]
    RootImage { location: String },
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({user}), cannot verify user is non-root {location}"
    )]
    NonNumericUser { user: String, location: String },
    #[error(transparent)]
    ImageStatus(#[from] RpcError),
}

/// Verifies `runAsNonRoot`, inspecting `image` if the Pod sets no `runAsUser`.
///
/// # Errors
/// Fails if the container would run as root or its user cannot be verified.
pub async fn check(context: &Context, pod: &Pod, container: &Container, image: &str) -> Result<(), NonRootError> {
    let SpecCheck::NeedsImageUser = check_spec(pod, container)? else { return Ok(()) };
    let image = Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() });
    let request = v1::ImageStatusRequest { image, verbose: false };
    let response = context.cri.images.clone().image_status(request).await;
    let image = response.map_err(RpcError)?.into_inner().image.unwrap_or_default();
    check_image(pod, container, &image)
}

#[derive(Debug, PartialEq, Eq)]
enum SpecCheck {
    Passed,
    NeedsImageUser,
}

fn check_spec(pod: &Pod, container: &Container) -> Result<SpecCheck, NonRootError> {
    let pod_level = pod.pod_spec().and_then(|spec| spec.security_context.as_ref());
    let own = container.security_context.as_ref();
    let non_root = own.and_then(|own| own.run_as_non_root).or_else(|| pod_level.and_then(|pod| pod.run_as_non_root));
    if non_root != Some(true) {
        return Ok(SpecCheck::Passed);
    }
    match own.and_then(|own| own.run_as_user).or_else(|| pod_level.and_then(|pod| pod.run_as_user)) {
        Some(0) => Err(NonRootError::RunAsUser { location: location(pod, container) }),
        Some(_) => Ok(SpecCheck::Passed),
        None => Ok(SpecCheck::NeedsImageUser),
    }
}

fn check_image(pod: &Pod, container: &Container, image: &v1::Image) -> Result<(), NonRootError> {
    let location = location(pod, container);
    match (&image.uid, image.username.as_str()) {
        (Some(uid), _) if uid.value != 0 => Ok(()),
        (None, user) if !user.is_empty() => Err(NonRootError::NonNumericUser { user: user.to_owned(), location }),
        _root => Err(NonRootError::RootImage { location }),
    }
}

fn location(pod: &Pod, container: &Container) -> String {
    format!("(pod: \"{}_{}({})\", container: {})", pod.name(), pod.namespace(), pod.uid(), container.name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn run_as_non_root_rejects_root_and_non_numeric_users() {
        let verify = |pod_level: serde_json::Value, own: serde_json::Value, uid: Option<i64>, username: &str| {
            let container = json!({"name": "c", "securityContext": own});
            let pod = json!({
                "metadata": {"name": "p", "namespace": "n", "uid": "u"},
                "spec": {"securityContext": pod_level, "containers": [container]},
            });
            let pod: Pod = serde_json::from_value(pod).expect("a pod");
            let container = &pod.containers()[0];
            let uid = uid.map(|value| v1::Int64Value { value });
            let image = v1::Image { uid, username: username.to_owned(), ..Default::default() };
            let result = match check_spec(&pod, container) {
                Ok(SpecCheck::NeedsImageUser) => check_image(&pod, container, &image),
                result => result.map(|_| ()),
            };
            result.map_err(|error| error.to_string())
        };

        let non_root = json!({"runAsNonRoot": true});
        assert_eq!(verify(json!({}), json!({}), Some(0), ""), Ok(()));
        assert_eq!(verify(non_root.clone(), json!({}), Some(1000), ""), Ok(()));
        assert_eq!(verify(non_root.clone(), json!({"runAsUser": 5}), None, ""), Ok(()));
        assert_eq!(verify(non_root.clone(), json!({"runAsNonRoot": false}), None, ""), Ok(()));

        let error = verify(non_root.clone(), json!({"runAsUser": 0}), None, "").expect_err("UID 0 is root");
        assert_eq!(error, "container's runAsUser breaks non-root policy (pod: \"p_n(u)\", container: c)");
        for uid in [None, Some(0)] {
            assert!(verify(non_root.clone(), json!({}), uid, "").expect_err("root").contains("will run as root"));
        }
        assert!(verify(non_root, json!({}), None, "web").expect_err("a name").contains("non-numeric user (web)"));
    }
}
