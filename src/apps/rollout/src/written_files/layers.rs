//! The writable layers with data, as the nodes report them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use http::{Method, Request};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kube::api::ListParams;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use pod_annotations::written_files::{POD_PARAMETER, SUBRESOURCE, TEMPORARY_FILES, TEMPORARY_PARAMETER, WRITTEN_FILES};
use serde::{Deserialize, Serialize};

use super::FilesError;
use crate::{AppClient, Error, Warning, app::data::annotations, pods, workload::APP_LABEL};

/// The files and directories that a [`summary`] names.
const NAMES_MAX: usize = 6;
/// It would say nothing with only `/app`.
const DEPTH_MIN: usize = 2;

/// The data in one writable layer.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Layer {
    /// The node that has it.
    pub node: String,
    /// The first Pod that has used it.
    pub pod: String,
    /// Whether a container uses it.
    pub is_in_use: bool,
    /// The directory on the node that has the files.
    pub host_path: String,
    /// The paths in the container of some or all of the files, in order.
    pub paths: Vec<String>,
    /// The number of files.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
}

/// The keys are the names of nodes.
#[derive(Default, Deserialize)]
struct Response {
    layers: BTreeMap<String, Vec<Layer>>,
    errors: BTreeMap<String, String>,
}

impl Response {
    /// Reports the errors as warnings.
    fn into_layers(self, app: &AppClient) -> Vec<Layer> {
        for error in self.errors.into_values() {
            app.report(Warning::FilesUnknown(error));
        }

        let of_node = |(node, layers): (String, Vec<Layer>)| {
            layers.into_iter().map(move |layer| Layer { node: node.clone(), ..layer })
        };
        self.layers.into_iter().flat_map(of_node).collect()
    }
}

/// Lists the app's layers that have data and are in no volume. The temporary files of `template` do not count.
///
/// A node that is down or does not respond is skipped. It keeps its layers, and reports them later.
///
/// # Errors
/// Fails if the request does.
pub async fn list(app: &AppClient, template: Option<&PodTemplateSpec>) -> Result<Vec<Layer>, Error> {
    Ok(send(app, Method::GET, template, None).await?.into_layers(app))
}

/// Like [`list`], but fails if a node that is up, and has one of the app's Pods, does not respond.
pub(super) async fn list_all_in_use(app: &AppClient, template: Option<&PodTemplateSpec>) -> Result<Vec<Layer>, Error> {
    let response = send(app, Method::GET, template, None).await?;
    if !response.errors.is_empty() {
        let of_app = ListParams::default().labels(&format!("{APP_LABEL}={}", app.name));
        let pods = app.api::<Pod>().list(&of_app).await?;
        let mut nodes = pods.into_iter().filter(pods::is_active).filter_map(|pod| pod.spec?.node_name);
        if let Some(cause) = nodes.find_map(|node| response.errors.get(&node)) {
            return Err(FilesError::Unknown { name: app.name.clone(), cause: cause.clone() }.into());
        }
    }
    Ok(response.into_layers(app))
}

/// Deletes the layers that [`list`] returns, or only that of `pod`. The containers that use them are killed, and restart.
///
/// # Errors
/// Fails if a node does not confirm that.
pub async fn drop_layers(app: &AppClient, template: Option<&PodTemplateSpec>, pod: Option<&str>) -> Result<(), Error> {
    match send(app, Method::DELETE, template, pod).await?.errors.pop_first() {
        Some((_, error)) => Err(FilesError::Node(error).into()),
        None => Ok(()),
    }
}

/// Names the files. If they are many, it names their directories instead, as deep as the length allows.
pub fn summary(layers: &[Layer]) -> String {
    let paths = BTreeSet::from_iter(layers.iter().flat_map(|layer| &layer.paths).map(Path::new));
    let group = |depth| {
        let mut counts = BTreeMap::<String, u64>::new();
        for path in &paths {
            *counts
                .entry(path.iter().skip(1).take(depth).map(|name| format!("/{}", name.display())).collect())
                .or_default() += 1;
        }
        counts
    };
    let deepest = paths.iter().map(|path| path.iter().count()).max().unwrap_or(0);
    let groups = (DEPTH_MIN..deepest).rev().map(group).find(|groups| groups.len() <= NAMES_MAX);
    let groups = groups.unwrap_or_else(|| group(DEPTH_MIN));

    let describe = |(path, count): (&String, &u64)| match count {
        1 => path.escape_debug().to_string(),
        _ => format!("{} ({count} files)", path.escape_debug()),
    };
    let list = Vec::from_iter(groups.iter().take(NAMES_MAX).map(describe)).join(", ");
    let unlisted = layers.iter().map(|layer| layer.files.saturating_sub(layer.paths.len() as u64));
    let others = unlisted.chain(groups.values().skip(NAMES_MAX).copied()).fold(0, u64::saturating_add);
    if others == 0 { list } else { format!("{list} and {others} more") }
}

pub(super) fn is_observed(template: &PodTemplateSpec) -> bool {
    annotations(template).contains_key(WRITTEN_FILES)
}

/// Whether one volume can take all layers.
pub(super) fn can_merge(layers: &[Layer]) -> bool {
    let paths = BTreeSet::from_iter(layers.iter().flat_map(|layer| &layer.paths));
    let files = layers.iter().map(|layer| layer.files).fold(0, u64::saturating_add);
    layers.len() <= 1 || (layers.iter().all(|layer| layer.node == layers[0].node) && paths.len() as u64 == files)
}

/// Makes the layer of `pod` the first that moves into a volume, and returns it.
pub(super) async fn prefer<'a>(app: &AppClient, layers: &'a [Layer], pod: &str) -> Result<&'a Layer, Error> {
    let layer = layers.iter().find(|layer| layer.pod == pod).ok_or_else(|| FilesError::UnknownPod(pod.to_owned()))?;
    let response = send(app, Method::POST, None, Some(pod)).await?;
    if !response.layers.contains_key(&layer.node) {
        return Err(FilesError::Node(format!("node {} does not respond", layer.node)).into());
    }
    Ok(layer)
}

async fn send(
    app: &AppClient,
    method: Method,
    template: Option<&PodTemplateSpec>,
    pod: Option<&str>,
) -> kube::Result<Response> {
    let temporary = template.and_then(|template| annotations(template).get(TEMPORARY_FILES)).map(String::as_str);
    let parameters = [(POD_PARAMETER, pod), (TEMPORARY_PARAMETER, temporary)].into_iter();
    let query = parameters
        .filter_map(|(name, value)| Some(format!("{name}={}", utf8_percent_encode(value?, NON_ALPHANUMERIC))));

    let AppClient { namespace, name, .. } = app;
    let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments/{name}/{SUBRESOURCE}");
    let request = Request::builder().method(method).uri(format!("{path}?{}", Vec::from_iter(query).join("&")));
    match app.client.request(request.body(Vec::new()).map_err(kube::Error::HttpError)?).await {
        // The namespace is new, or the cluster keeps no files.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Response::default()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(node: &str, paths: &[&str], files: u64) -> Layer {
        let paths = paths.iter().map(ToString::to_string).collect();
        Layer { node: node.to_owned(), paths, files, ..Layer::default() }
    }

    #[test]
    fn only_disjoint_layers_of_one_node_merge() {
        assert!(can_merge(&[layer("a", &["/x"], 5000)]));
        assert!(can_merge(&[layer("a", &["/x"], 1), layer("a", &["/y"], 1)]));
        assert!(!can_merge(&[layer("a", &["/x"], 1), layer("a", &["/x"], 1)]));
        assert!(!can_merge(&[layer("a", &["/x"], 1), layer("b", &["/y"], 1)]));
        assert!(!can_merge(&[layer("a", &["/x"], 2), layer("a", &["/y"], 1)]), "the unlisted file may be /y");
    }

    #[test]
    fn large_directory_does_not_hide_other_files_from_the_summary() {
        let uploads = Vec::from_iter((10..30).map(|number| format!("/app/a/{number}")));
        let paths = Vec::from_iter(uploads.iter().map(String::as_str).chain(["/app/db"]));

        assert_eq!(summary(&[layer("a", &paths, 100)]), "/app/a (20 files), /app/db and 79 more");
    }
}
