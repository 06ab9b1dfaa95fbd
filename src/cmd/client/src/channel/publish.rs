//! Changes the version of a channel. Its tag moves last, so a site never sees a version whose content is incomplete.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use component_base::{Clock, SystemClock};
use fleet::{
    Channel, OciManifest, Reader, RegistryError,
    artifact::{self, Artifact, ArtifactError, Stamp},
};
use image_reference::{CLUSTER_REGISTRY, Reference};
use images::cluster::Location;
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use serde_json::Value;
use signature::PrivateKey;

use super::{ChannelError, PublishOptions, spread};
use crate::{
    CliError,
    cluster::ClusterOptions,
    output::{print_hint, print_line},
    push::{Blob, Payload, RegistryClient},
    run,
};

/// The suffix of the tag that keeps a channel's previous version.
const PREVIOUS_SUFFIX: &str = ".previous";

/// A handle on one channel of a hub.
pub struct Publisher {
    client: Client,
    channel: Channel,
    key: Option<PrivateKey>,
    waits: bool,
}

impl Publisher {
    /// Sends no request.
    ///
    /// # Errors
    /// Fails if the kubeconfig or the key is unusable.
    pub fn new(cluster: &ClusterOptions, channel: Channel, options: &PublishOptions) -> Result<Self, CliError> {
        cluster.reject_site()?;
        Ok(Self { key: options.read_key()?, client: cluster.client()?, channel, waits: !options.no_wait })
    }

    /// Publishes `objects`, with their images pinned by digest. An image that the hub lacks is copied from its registry, for
    /// `architectures` or else those of the sites. A site waits `timeout` for each workload.
    ///
    /// # Errors
    /// Fails if an image is missing, or the version fails at a site for which this waits.
    pub async fn publish(
        &self,
        mut objects: Vec<Value>,
        architectures: &[String],
        timeout: Duration,
    ) -> Result<(), CliError> {
        let mut pinned = BTreeMap::new();
        for image in objects.iter_mut().flat_map(fleet::images::references) {
            if !pinned.contains_key(image) {
                pinned.insert(image.clone(), self.pin(image, architectures).await?);
            }
            *image = pinned[image].clone();
        }

        let content = Artifact::pack(&objects).map_err(|error| ChannelError::from(ArtifactError::from(error)))?;
        let current = self.find(&self.channel.tag).await?;
        let version = self.stamp(content, timeout, current.as_ref())?;
        self.move_tag(&version, current).await
    }

    /// Moves the tag to the version that has the tag or digest `reference`.
    pub(super) async fn promote(&self, reference: &str) -> Result<(), CliError> {
        let version =
            Artifact::read(&mut self.reader(), &self.channel.name, reference).await.map_err(ChannelError::from)?;
        let current = self.find(&self.channel.tag).await?;

        // Sites reject a version that is older than theirs, because a restored hub would offer one too.
        let is_older =
            current.as_ref().is_some_and(|current| artifact::created(current) > artifact::created(&version.manifest));
        if is_older && version.is_signed() && self.key.is_none() {
            return Err(ChannelError::NeedsKey(self.channel.clone()).into());
        }
        if is_older || (self.key.is_some() && !version.is_signed()) {
            let stamped = self.stamp(version.content.clone(), version.timeout(), current.as_ref())?;
            return self.move_tag(&stamped, current).await;
        }
        self.move_tag(&version, current).await
    }

    pub(super) async fn roll_back(&self) -> Result<(), CliError> {
        let previous = self.find(&self.previous_tag()).await?;
        self.promote(&previous.ok_or_else(|| ChannelError::NoPrevious(self.channel.clone()))?.digest()).await
    }

    /// Returns a reference with a digest, which the hub's registry has.
    async fn pin(&self, image: &str, architectures: &[String]) -> Result<String, CliError> {
        let reference: Reference = image.parse().map_err(|error| ChannelError::from(ArtifactError::Image(error)))?;
        match self.reader().manifest(&reference.cluster_repository(), reference.digest_or_tag()).await {
            Ok(_) if reference.digest().is_some() => return Ok(image.to_owned()),
            Ok(manifest) => return Ok(format!("{image}@{}", manifest.digest())),
            // Few users may read the mirrors.
            Err(RegistryError::Missing(_) | RegistryError::Unusable { .. })
                if reference.registry() != CLUSTER_REGISTRY => {}
            Err(error) => return Err(ChannelError::from(error).into()),
        }

        let mut architectures = architectures.to_vec();
        if architectures.is_empty() {
            architectures = spread::architectures(&self.client, &self.channel).await?;
        }
        if architectures.is_empty() {
            print_hint(&format!(
                "Copying {image} for {}; for other sites, pass --architecture",
                apimachinery::architecture()
            ));
            architectures.push(apimachinery::architecture().to_owned());
        }

        let payload = Payload::of_image(&run::download_image(image, &architectures).await?)?;
        let location = Location { repository: self.channel.name.clone(), reference: payload.digest().to_string() };
        RegistryClient(self.client.clone()).push(&payload, &location).await?;
        Ok(location.to_string())
    }

    /// Creates a version that is later than `current`, whatever the clock of its publisher was.
    fn stamp(
        &self,
        content: Bytes,
        timeout: Duration,
        current: Option<&OciManifest>,
    ) -> Result<Artifact, ChannelError> {
        let after_current =
            current.and_then(|it| artifact::created(it).checked_add(SignedDuration::from_millis(1)).ok());
        let created = SystemClock.now().max(after_current.unwrap_or(Timestamp::MIN));

        let images = artifact::images_of(&artifact::unpack(&content)?)?;
        let stamp = Stamp { name: &self.channel.name, created, timeout, key: self.key.as_ref() };
        Ok(Artifact::new(content, &images, &stamp)?)
    }

    async fn move_tag(&self, version: &Artifact, current: Option<OciManifest>) -> Result<(), CliError> {
        let Channel { name, tag } = &self.channel;
        let registry = RegistryClient(self.client.clone());
        for blob in [version.content.clone(), artifact::CONFIG.into()] {
            registry.put_blob(name, &Blob::in_memory(blob)).await?;
        }

        let content = |manifest: &OciManifest| manifest.layers.first().map(|layer| layer.digest.clone());
        if let Some(current) = current.filter(|current| content(current) != content(&version.manifest)) {
            registry.put_manifest(name, &self.previous_tag(), &current).await?;
        }
        registry.put_manifest(name, tag, &version.manifest).await?;

        print_hint(&format!("Published to {}", self.channel));
        print_line(&format!("{name}@{}", version.manifest.digest()));
        if self.waits { spread::follow(&self.client, &self.channel, version).await } else { Ok(()) }
    }

    async fn find(&self, tag: &str) -> Result<Option<OciManifest>, ChannelError> {
        Ok(self.reader().find(&self.channel.name, tag).await?)
    }

    fn previous_tag(&self) -> String {
        format!("{}{PREVIOUS_SUFFIX}", self.channel.tag)
    }

    fn reader(&self) -> Reader {
        Reader::new(self.client.clone())
    }
}
