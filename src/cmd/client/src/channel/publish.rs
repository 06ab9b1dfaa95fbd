//! Changes the version of a channel. Its tag moves last, so a site never sees a version whose content is incomplete.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{print_hint, print_line},
};
use component_base::{Clock, Entropy, OsEntropy, SystemClock};
use fleet::{
    Channel,
    artifact::{self, Artifact, ArtifactError, Stamp},
    plan::{self, Plan, Request},
};
use futures::{StreamExt, TryStreamExt, stream};
use image_reference::{CLUSTER_REGISTRY, Reference};
use images::cluster::Location;
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use oci::{Document, Repository, channel::PREVIOUS_TAG_SUFFIX};
use rollout::{
    app::{App, data::annotations},
    task::release,
};
use serde_json::Value;
use signature::PrivateKey;

use super::{ChannelError, PublishOptions, WindowOptions, canary, history, spread};
use crate::{
    ClientError, events,
    push::{push_to, registry},
    site,
};

const CONCURRENT_READS: usize = 16;

/// A handle on one channel of a hub.
pub struct Publisher {
    client: Client,
    channel: Channel,
    key: Option<PrivateKey>,
    waits: bool,
    is_confirmed: bool,
    allows_secrets: bool,
    plan: Plan,
}

impl Publisher {
    /// Sends no request.
    ///
    /// # Errors
    /// Fails if the kubeconfig or the key is unusable.
    pub fn new(cluster: &ClusterOptions, channel: Channel, options: &PublishOptions) -> Result<Self, ClientError> {
        cluster.reject_site()?;
        if let Some(suffix) = [PREVIOUS_TAG_SUFFIX, plan::TAG_SUFFIX].iter().find(|it| channel.tag.ends_with(*it)) {
            return Err(CliError::Usage(format!("tags that end in {suffix} are reserved")).into());
        }
        Ok(Self {
            key: options.read_key()?,
            client: cluster.client()?,
            channel,
            waits: !options.no_wait,
            is_confirmed: false,
            allows_secrets: options.allow_secrets,
            plan: options.pace.plan(),
        })
    }

    /// Sets whether the user has passed `--yes`. See [`Stamp::is_confirmed`].
    pub(crate) fn confirmed(self, is_confirmed: bool) -> Self {
        Self { is_confirmed, ..self }
    }

    pub(super) fn within(mut self, window: &WindowOptions) -> Result<Self, ChannelError> {
        self.plan.window = window.window()?;
        Ok(self)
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
        let has_values = |object: &Value| {
            ["data", "stringData"].iter().any(|it| object[it].as_object().is_some_and(|it| !it.is_empty()))
        };
        if let Some(secret) = objects.iter().find(|it| it["kind"] == "Secret" && has_values(it) && !self.allows_secrets)
        {
            return Err(ChannelError::Secret(secret["metadata"]["name"].as_str().unwrap_or_default().to_owned()).into());
        }

        let mut pinned = BTreeMap::new();
        for image in objects.iter_mut().flat_map(fleet::images::references) {
            if !pinned.contains_key(image) {
                pinned.insert(image.clone(), self.pin(image, architectures).await?);
            }
            *image = pinned[image].clone();
        }

        let content = Artifact::pack(&objects).map_err(|error| ChannelError::from(ArtifactError::from(error)))?;
        self.move_tag(&self.stamp(content, timeout, self.latest_time().await?)?).await
    }

    /// Moves the tag to the version that has the tag or digest `reference`.
    pub(super) async fn promote(&self, reference: &str, checks_sites: bool) -> Result<(), ClientError> {
        let version = Artifact::read(&self.repository(), reference).await.map_err(ChannelError::from)?;
        let current = self.find(&self.channel.tag).await?;
        let is_same = current.as_ref().is_some_and(|current| current.digest == version.manifest.digest);
        if checks_sites && !is_same {
            canary::check(&self.client, &self.channel.name, reference, &version.manifest.digest.to_string()).await?;
        }

        // Sites with keys reject a version that is older than theirs, because a compromised hub could offer one too.
        let is_older =
            current.as_ref().is_some_and(|current| artifact::created(current) > artifact::created(&version.manifest));
        let needs_stamp = is_older || (self.is_confirmed && !version.is_confirmed());
        if needs_stamp && version.is_signed() && self.key.is_none() {
            return Err(ChannelError::NeedsKey(self.channel.clone()).into());
        }
        if is_older && !self.is_confirmed {
            self.check_release_commands(&version).await?;
        }

        // Signing a tag's own version again lets such sites return to it from a later one of another tag.
        let latest = self.latest_time().await?;
        let is_behind = reference == self.channel.tag && latest > Some(artifact::created(&version.manifest));
        if needs_stamp || (self.key.is_some() && (is_behind || !version.is_signed())) {
            return self.move_tag(&self.stamp(version.content.clone(), version.timeout(), latest)?).await;
        }
        self.move_tag(&version).await
    }

    pub(super) async fn roll_back(&self) -> Result<(), ClientError> {
        let previous = self.find(&format!("{}{PREVIOUS_TAG_SUFFIX}", self.channel.tag)).await?;
        let rollout = spread::read_rollout(&self.client, &self.channel).await?.unwrap_or_default();
        let target = history::rollback_target(&rollout, previous.map(|manifest| manifest.digest.to_string()));
        self.promote(&target.ok_or_else(|| ChannelError::NoPrevious(self.channel.clone()))?, false).await
    }

    pub(super) async fn resume(&self) -> Result<(), ClientError> {
        let version = spread::read_version(&self.client, &self.channel).await?;
        let request = self.request(&version, true).await?;
        print_hint(&format!("Resumed {}", self.channel));
        self.wait(&version, &request).await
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

    /// Returns the time of the tag's version. For a signer, it is that of the latest version of any tag, because a site with keys
    /// compares the times also when it changes tags.
    async fn latest_time(&self) -> Result<Option<Timestamp>, ChannelError> {
        let mut tags = vec![self.channel.tag.clone()];
        if self.key.is_some() {
            tags.extend(match self.repository().tags("").await {
                Err(error) if error.response().is_some_and(|response| response.status == 404) => Vec::new(),
                result => result?,
            });
        }

        let manifests = stream::iter(&tags).map(|tag| self.find(tag)).buffer_unordered(CONCURRENT_READS);
        let manifests: Vec<_> = manifests.try_collect().await?;
        Ok(manifests.iter().flatten().map(artifact::created).max())
    }

    /// Creates a version that is later than `latest`, whatever the clock of its publisher was.
    fn stamp(&self, content: Bytes, timeout: Duration, latest: Option<Timestamp>) -> Result<Artifact, ChannelError> {
        let after_latest = latest.and_then(|time| time.checked_add(SignedDuration::from_millis(1)).ok());
        let created = SystemClock.now().max(after_latest.unwrap_or(Timestamp::MIN));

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

    async fn move_tag(&self, version: &Artifact) -> Result<(), ClientError> {
        let Channel { name, tag } = &self.channel;
        let repository = self.repository();
        version.put_blobs(&repository).await.map_err(ChannelError::from)?;
        let request = self.request(version, false).await?;
        repository.put_manifest(tag, &version.manifest).await.map_err(ChannelError::from)?;

        print_hint(&format!("Published to {}", self.channel));
        print_line(&format!("{name}@{}", version.manifest.digest));
        self.wait(version, &request).await
    }

    /// Stores the plan for `version`, and returns the ID of the request.
    async fn request(&self, version: &Artifact, resumes: bool) -> Result<String, ClientError> {
        site::check_release(&self.client).await?;
        let digest = version.manifest.digest.to_string();
        let request = Request { id: OsEntropy.uuid(), digest, resumes, plan: self.plan.clone() };
        request.write(&self.repository(), &self.channel.tag).await.map_err(ChannelError::from)?;
        Ok(request.id)
    }

    async fn wait(&self, version: &Artifact, request: &str) -> Result<(), ClientError> {
        if self.waits { spread::follow(&self.client, &self.channel, version, request).await } else { Ok(()) }
    }

    async fn find(&self, tag: &str) -> Result<Option<Document>, ChannelError> {
        Ok(self.repository().find(tag).await?)
    }

    fn repository(&self) -> Repository {
        registry(&self.client).repository(&self.channel.name)
    }
}
