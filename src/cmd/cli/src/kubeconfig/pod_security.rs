//! Keeps the Pods of a granted namespace from controlling their nodes.

use api_client::RequestError;
use cli_base::{CliError, output::print_hint};
use http::{Request, header};
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::AccessError;
use crate::HostError;

pub const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// Makes a namespace enforce the `baseline` Pod Security Standard, and creates it if it is missing. A level that an
/// administrator has chosen stays.
pub async fn restrict(client: &Client, namespace: &str) -> Result<(), HostError> {
    let api = Api::<Namespace>::all(client.clone());
    let Some(existing) = api.get_opt(namespace).await? else {
        let mut new = Namespace::default();
        new.metadata.name = Some(namespace.to_owned());
        new.labels_mut().insert(ENFORCE_LABEL.to_owned(), "baseline".to_owned());
        api.create(&PostParams::default(), &new).await?;
        print_hint(&format!("Created namespace {namespace}"));
        return Ok(());
    };

    if let Some(level) = existing.labels().get(ENFORCE_LABEL) {
        if level == "privileged" {
            print_hint(&format!("warning: namespace {namespace} allows privileged Pods, so the user can become root"));
        }
        return Ok(());
    }

    let patch = json!({"metadata": {"labels": {ENFORCE_LABEL: "baseline"}}});
    let warnings = dry_run_warnings(client, namespace, &patch).await?;
    if !warnings.is_empty() {
        let warnings = warnings.join(": ");
        return Err(AccessError::PrivilegedPods { namespace: namespace.to_owned(), warnings }.into());
    }
    api.patch(namespace, &PatchParams::default(), &Patch::Merge(patch)).await?;
    print_hint(&format!(
        "Namespace {namespace} now rejects Pods that are privileged or use the host's files or network"
    ));
    Ok(())
}

/// Returns the warnings about the Pods that violate the level in `patch`. The typed API drops them.
async fn dry_run_warnings(client: &Client, namespace: &str, patch: &Value) -> Result<Vec<String>, CliError> {
    let request = Request::patch(format!("/api/v1/namespaces/{namespace}?dryRun=All"))
        .header(header::CONTENT_TYPE, "application/merge-patch+json")
        .body(patch.to_string().into_bytes().into())?;
    let response = client.send(request).await?;
    if !response.status().is_success() {
        return Err(
            RequestError::Rejected(format!("labelling namespace {namespace} gives {}", response.status())).into()
        );
    }

    let warnings = response.headers().get_all(header::WARNING).iter().filter_map(|value| value.to_str().ok());
    Ok(warnings.map(|warning| warning.trim_start_matches("299 - ").replace(['"', '\\'], "")).collect())
}
