//! `coracle upgrade --channel`: publishes a release for the sites of a hub.
//!
//! Its packages are the entries of an index, so a site downloads only those of its own architectures.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use cli_base::cluster::ClusterOptions;
use client::{
    ClientError,
    channel::{PublishOptions, Publisher},
    push::push_to,
};
use fleet::{Channel, artifact};
use images::{cluster::Location, package::Artifact};
use oci::{Digest, Document, Payload, Platform};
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
) -> Result<(), ClientError> {
    let publisher = Publisher::new(cluster, channel, options)?;
    let client = cluster.client()?;
    let location = |digest: Digest| Location { repository: REPOSITORY.to_owned(), reference: digest.to_string() };

    let mut entries = Vec::new();
    for (name, package) in spec.release.packages.iter().zip(packages) {
        let payload = Payload::from(&Artifact::from_files(ARTIFACT_TYPE, "application/gzip", vec![package]));
        push_to(&client, &payload, &location(payload.root.digest)).await?;

        let architecture = name.trim_end_matches(".tar.gz").rsplit('-').next();
        entries.push(payload.root.descriptor(architecture.map(Platform::linux)));
    }

    let index = Payload::new(Document::index(&entries, &BTreeMap::new()), Vec::new(), BTreeMap::new());
    let image = location(index.root.digest);
    push_to(&client, &index, &image).await?;

    let release = artifact::release(&image.to_string(), &json!(spec));
    publisher.publish(vec![release], &[], Duration::from_secs(spec.timeout_seconds)).await
}
