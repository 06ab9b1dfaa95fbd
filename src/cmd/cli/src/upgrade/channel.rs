//! `coracle upgrade --channel`: publishes a release for the sites of a hub.
//!
//! Its packages are the entries of an index, so a site downloads only those of its own architectures.

use std::time::Duration;

use bytes::Bytes;
use client::{
    CliError,
    channel::{PublishOptions, Publisher},
    cluster::ClusterOptions,
    push::{Payload, RegistryClient},
};
use fleet::{Channel, OciManifest, artifact};
use images::{OCI_INDEX, cluster::Location, package::Artifact};
use serde_json::json;
use upgrade::{REPOSITORY, Spec};

use super::ARTIFACT_TYPE;

/// `packages` are in the order of the release's names.
pub async fn publish(
    cluster: &ClusterOptions,
    channel: Channel,
    options: &PublishOptions,
    spec: &Spec,
    packages: Vec<Bytes>,
) -> Result<(), CliError> {
    let publisher = Publisher::new(cluster, channel, options)?;
    let registry = RegistryClient(cluster.client()?);
    let location = |digest: String| Location { repository: REPOSITORY.to_owned(), reference: digest };

    let mut entries = Vec::new();
    for (name, package) in spec.release.packages.iter().zip(packages) {
        let artifact = Artifact::from_files(ARTIFACT_TYPE, "application/gzip", vec![package]);
        let payload = Payload::from(&artifact);
        registry.push(&payload, &location(payload.digest().to_string())).await?;

        let architecture = name.trim_end_matches(".tar.gz").rsplit('-').next();
        let mut entry = json!({"mediaType": artifact.manifest.media_type, "size": artifact.manifest.content.len()});
        entry["digest"] = payload.digest().as_str().into();
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entries.push(entry);
    }

    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries});
    let index = OciManifest::parse(OCI_INDEX, index.to_string().into()).expect("it was just built");
    registry.put_manifest(REPOSITORY, &index.digest(), &index).await?;

    let release = artifact::release(&location(index.digest()).to_string(), &json!(spec));
    publisher.publish(vec![release], &[], Duration::from_secs(spec.timeout_seconds)).await
}
