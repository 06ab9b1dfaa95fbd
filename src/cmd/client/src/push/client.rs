//! Requests to the cluster registry, which use the API client's connection and credentials.

use images::cluster::Location;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use oci::{Digest, Payload};

use crate::ClientError;

/// Returns a client of the cluster registry.
pub fn registry(client: &kube::Client) -> oci::Client {
    oci::Client::new(api_client::service(client))
}

/// Pushes an image, and returns the number of blobs that the repository lacked. Progress is shown if stderr is a terminal.
///
/// # Errors
/// Fails if the registry is unreachable or rejects the push.
pub async fn push_to(client: &kube::Client, payload: &Payload, location: &Location) -> Result<usize, ClientError> {
    let style = ProgressStyle::with_template("Pushing {wide_bar} {bytes}/{total_bytes}").expect("a valid template");
    let progress = ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear);
    let on_progress = |finished, total| {
        progress.set_length(total);
        progress.set_position(finished);
    };

    let repository = registry(client).repository(&location.repository);
    repository.push(payload, &location.reference, &on_progress).await.map_err(failed(format!("push {location}")))
}

/// Lists all tags with their digests. A digest is missing if no server has the manifest.
pub async fn list(registry: &oci::Client) -> Result<Vec<(Location, Option<Digest>)>, oci::Error> {
    let mut images = Vec::new();
    for name in registry.catalog().await? {
        let repository = registry.repository(&name);
        for tag in repository.tags("").await? {
            let digest = match repository.resolve(&tag).await {
                Err(error) if error.response().is_some() => None,
                resolved => resolved?,
            };
            images.push((Location { repository: name.clone(), reference: tag }, digest));
        }
    }
    Ok(images)
}

/// Returns a `map_err` closure for "failed to `action`". A failed connection is reported like that of any API request.
pub fn failed(action: impl Into<String>) -> impl FnOnce(oci::Error) -> ClientError {
    move |error| {
        let message = match error {
            oci::Error::Transport(cause) => match cause.downcast::<kube::Error>() {
                Ok(error) => return (*error).into(),
                Err(cause) => cause.to_string(),
            },
            other => other.to_string(),
        };
        ClientError::Registry { action: action.into(), message }
    }
}
