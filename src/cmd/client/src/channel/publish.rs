//! Changes the version of a channel. Its tag moves last, so a site never sees a version whose content is incomplete.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use cli_base::{
    cluster::ClusterOptions,
    output::{print_hint, print_line},
};
use component_base::{Clock, SystemClock};
use fleet::{
    Channel,
    artifact::{self, Artifact, ArtifactError, Stamp},
};
use image_reference::{CLUSTER_REGISTRY, Reference};
use images::cluster::Location;
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use oci::{Document, Repository};
use rollout::{
    app::{App, data::annotations},
    task::release,
};
use serde_json::Value;
use signature::PrivateKey;

use super::{ChannelError, PublishOptions, spread};
use crate::{
    ClientError, events,
    push::{push_to, registry},
};

/// The suffix of the tag that keeps a channel's previous version.
const PREVIOUS_SUFFIX: &str = ".previous";

/// A handle on one channel of a hub.
pub struct Publisher {
    client: Client,
    channel: Channel,
    key: Option<PrivateKey>,
    waits: bool,
    is_confirmed: bool,
}

impl Publisher {
    /// Sends no request.
    ///
    /// # Errors
    /// Fails if the kubeconfig or the key is unusable.
    pub fn new(cluster: &ClusterOptions, channel: Channel, options: &PublishOptions) -> Result<Self, ClientError> {
        cluster.reject_site()?;
        Ok(Self {
            key: options.read_key()?,
            client: cluster.client()?,
            channel,
            waits: !options.no_wait,
            is_confirmed: false,
        })
    }

    /// Sets whether the user has passed `--yes`. See [`Stamp::is_confirmed`].
    pub(crate) fn confirmed(self, is_confirmed: bool) -> Self {
        Self { is_confirmed, ..self }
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
    ) -> Result<(), ClientError> {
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
    pub(super) async fn promote(&self, reference: &str) -> Result<(), ClientError> {
        let version = Artifact::read(&self.repository(), reference).await.map_err(ChannelError::from)?;
        let current = self.find(&self.channel.tag).await?;

        // Sites reject a version that is older than theirs, because a restored hub would offer one too.
        let is_older =
            current.as_ref().is_some_and(|current| artifact::created(current) > artifact::created(&version.manifest));
        let needs_stamp = is_older || (self.is_confirmed && !version.is_confirmed());
        if needs_stamp && version.is_signed() && self.key.is_none() {
            return Err(ChannelError::NeedsKey(self.channel.clone()).into());
        }
        if is_older && !self.is_confirmed {
            self.check_release_commands(&version).await?;
        }

        if needs_stamp || (self.key.is_some() && !version.is_signed()) {
            let stamped = self.stamp(version.content.clone(), version.timeout(), current.as_ref())?;
            return self.move_tag(&stamped, current).await;
        }
        self.move_tag(&version, current).await
    }

    pub(super) async fn roll_back(&self) -> Result<(), ClientError> {
        let previous = self.find(&self.previous_tag()).await?;
        self.promote(&previous.ok_or_else(|| ChannelError::NoPrevious(self.channel.clone()))?.digest.to_string()).await
    }

    /// Returns the objects of the channel's version, if it has a readable one.
    pub(crate) async fn current_objects(&self) -> Result<Vec<Value>, ChannelError> {
        let current = match Artifact::read(&self.repository(), &self.channel.tag).await {
            Err(oci::Error::NotFound { .. }) => return Ok(Vec::new()),
            result => result?,
        };
        Ok(artifact::unpack(&current.content).into_iter().flatten().map(|manifest| manifest.object).collect())
    }

    /// Fails if a return to `earlier` replaces a workload that has a release command. A site cannot tell that from a new version.
    async fn check_release_commands(&self, earlier: &Artifact) -> Result<(), ChannelError> {
        let earlier = artifact::unpack(&earlier.content)?;
        for app in self.current_objects().await?.iter().filter_map(App::from_object) {
            let mut templates = earlier.iter().filter_map(|it| App::from_object(&it.object)).map(|it| it.template);
            if annotations(&app.template).contains_key(release::ANNOTATION) && templates.all(|it| it != app.template) {
                return Err(ChannelError::PastReleaseCommand(app.name));
            }
        }
        Ok(())
    }

    /// Returns a reference with a digest, which the hub's registry has.
    async fn pin(&self, image: &str, architectures: &[String]) -> Result<String, ClientError> {
        let reference: Reference = image.parse().map_err(|error| ChannelError::from(ArtifactError::Image(error)))?;
        let repository = registry(&self.client).repository(&reference.cluster_repository());
        match repository.manifest(reference.digest_or_tag()).await {
            Ok(_) if reference.digest().is_some() => return Ok(image.to_owned()),
            Ok(manifest) => return Ok(format!("{image}@{}", manifest.digest)),
            // Few users may read the mirrors.
            Err(error) if !error.is_transient() && reference.registry() != CLUSTER_REGISTRY => {}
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

        let payload = project::download_image(image, &architectures, &events::build_reporter()).await?;
        let location = Location { repository: self.channel.name.clone(), reference: payload.root.digest.to_string() };
        push_to(&self.client, &payload, &location).await?;
        Ok(location.to_string())
    }

    /// Creates a version that is later than `current`, whatever the clock of its publisher was.
    fn stamp(&self, content: Bytes, timeout: Duration, current: Option<&Document>) -> Result<Artifact, ChannelError> {
        let after_current =
            current.and_then(|it| artifact::created(it).checked_add(SignedDuration::from_millis(1)).ok());
        let created = SystemClock.now().max(after_current.unwrap_or(Timestamp::MIN));

        let images = artifact::images_of(&artifact::unpack(&content)?)?;
        let stamp = Stamp {
            name: &self.channel.name,
            created,
            timeout,
            is_confirmed: self.is_confirmed,
            key: self.key.as_ref(),
        };
        Ok(Artifact::new(content, &images, &stamp)?)
    }

    async fn move_tag(&self, version: &Artifact, current: Option<Document>) -> Result<(), ClientError> {
        let Channel { name, tag } = &self.channel;
        let repository = self.repository();
        version.put_blobs(&repository).await.map_err(ChannelError::from)?;

        let content = |manifest: &Document| manifest.layers.first().map(|layer| layer.digest);
        if let Some(current) = current.filter(|current| content(current) != content(&version.manifest)) {
            repository.put_manifest(&self.previous_tag(), &current).await.map_err(ChannelError::from)?;
        }
        repository.put_manifest(tag, &version.manifest).await.map_err(ChannelError::from)?;

        print_hint(&format!("Published to {}", self.channel));
        print_line(&format!("{name}@{}", version.manifest.digest));
        if self.waits { spread::follow(&self.client, &self.channel, version).await } else { Ok(()) }
    }

    async fn find(&self, tag: &str) -> Result<Option<Document>, ChannelError> {
        Ok(self.repository().find(tag).await?)
    }

    fn previous_tag(&self) -> String {
        format!("{}{PREVIOUS_SUFFIX}", self.channel.tag)
    }

    fn repository(&self) -> Repository {
        registry(&self.client).repository(&self.channel.name)
    }
}
