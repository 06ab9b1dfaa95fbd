//! Brings one channel to its target.
//!
//! ```text
//!   Downloading ─► Applying ─► Current
//!        └────────────┴─► Failed, and the previous version serves
//! ```
//!
//! A new target interrupts a download. Once it is downloaded, it also fails a version whose workloads are not healthy yet. It interrupts
//! no other step of an apply, so the site always ends on one whole version.

use std::{future::pending, time::Duration};

use component_base::{Backoff, errors::error_chain};
use fleet::{
    ChannelState, ChannelStatus, Reader,
    artifact::{self, Artifact},
    image_grants,
};
use futures::{FutureExt, future::OptionFuture};
use kube::Client;
use manifest_file::Manifest;
use manifests::Bundle;
use tokio::{sync::watch, time::sleep};
use tower::BoxError;

use crate::{
    Site, abbreviate,
    apply::Rollout,
    download::{DownloadError, Downloader},
    records::{Failure, Record, Records, Version},
    release,
    targets::Target,
};

/// The delays before a version that did not become healthy is tried again. The cause may have been the site's own.
const ATTEMPT_DELAYS: [Duration; 2] = [Duration::from_secs(120), Duration::from_secs(1800)];
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));

pub struct Follower<'a> {
    site: &'a Site,
    records: &'a Records,
    downloader: Downloader<'a>,
    name: String,
    targets: watch::Receiver<Option<Target>>,
    backoff: Backoff,
    /// Whether the delay after the last failed attempt has passed.
    is_attempt_due: bool,
}

/// When the next step is due, unless the target changes.
enum Next {
    Now,
    Backoff,
    Attempt(Duration),
    Never,
}

impl<'a> Follower<'a> {
    pub fn new(
        site: &'a Site,
        records: &'a Records,
        hub: Client,
        name: String,
        targets: watch::Receiver<Option<Target>>,
    ) -> Self {
        let downloader = Downloader::new(site, hub, &name);
        Self { site, records, downloader, name, targets, backoff: BACKOFF, is_attempt_due: false }
    }

    pub async fn run(mut self) {
        if let Err(error) = Box::pin(self.restore_image_grants()).await {
            tracing::warn!(channel = self.name, %error, "failed to grant the applied version access to its images");
        }

        loop {
            let target = self.targets.borrow_and_update().clone();
            let next = Box::pin(self.step(target.as_ref())).await.unwrap_or_else(|error| {
                tracing::warn!(channel = self.name, %error, "failed to record the state of a channel; retrying");
                Next::Backoff
            });

            let delay = match next {
                Next::Now => continue,
                Next::Backoff => Some(self.backoff.next_delay()),
                Next::Attempt(delay) => Some(delay),
                Next::Never => None,
            };
            tokio::select! {
                Ok(()) = self.targets.changed() => self.backoff.reset(),
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {
                    self.is_attempt_due |= matches!(next, Next::Attempt(_));
                }
                else => pending().await,
            }
        }
    }

    /// A version is applied only once, but its Pods need their grants whenever they are created. An earlier release made none.
    async fn restore_image_grants(&self) -> Result<(), BoxError> {
        let Some(applied) = self.records.get(&self.name).await.applied else { return Ok(()) };
        let (_, objects) = self.read_local(&applied).await?;
        let grants = image_grants::of(&self.name, &objects);
        if grants.is_empty() {
            return Ok(());
        }

        let bundle = Bundle::new(self.site.client.clone(), &self.name, self.followed_channels().await);
        let _guard = self.site.bundle_lock.lock().await;
        Ok(bundle.apply(grants).await?)
    }

    async fn step(&mut self, target: Option<&Target>) -> kube::Result<Next> {
        let mut record = self.records.get(&self.name).await;
        if let Some(version) = record.pending.clone() {
            self.report(&record, Some(&version.digest), ChannelState::Applying, "");
            let result = self.apply(&version, record.applied.as_ref()).await;
            return self.conclude(record, version, result).await;
        }

        let Some(target) = target else {
            self.report(&record, None, ChannelState::Empty, "");
            return Ok(Next::Never);
        };
        let digest = target.digest.as_deref();
        let applied = record.applied.as_ref().filter(|applied| target.is_met_by(applied));
        let has_images = |applied: &Version| target.architectures.iter().all(|it| applied.architectures.contains(it));
        let failure = record.failure.as_ref().filter(|it| Some(&*it.digest) == digest && it.retry == target.retry);
        let attempt_delay = failure.and_then(|failure| ATTEMPT_DELAYS.get(failure.attempts.saturating_sub(1) as usize));

        if target.hold.is_some() {
            release::cancel(self.site, &self.name).await?;
        }
        let (state, message, next) = match (digest, applied, target.hold, failure) {
            (None, ..) => (ChannelState::Empty, "the hub has no version of this channel", Next::Never),
            (_, Some(applied), ..) if has_images(applied) => (ChannelState::Current, "", Next::Never),
            // A hold does not stop the download of the applied version's images for a new architecture.
            (_, None, Some(reason), _) => (ChannelState::Held, reason, Next::Never),
            (_, None, _, Some(failure)) if !(self.is_attempt_due && attempt_delay.is_some()) => (
                ChannelState::Failed,
                &*failure.message,
                attempt_delay.map_or(Next::Never, |delay| Next::Attempt(*delay)),
            ),
            (Some(digest), ..) => {
                let mut targets = self.targets.clone();
                // The caller sees the change too.
                let prepared = tokio::select! {
                    prepared = self.prepare(&record, target, digest) => prepared,
                    Ok(()) = targets.changed() => return Ok(Next::Never),
                };
                return match prepared {
                    Prepared::Downloaded(version) => {
                        record.pending = Some(version);
                        self.records.set(&self.name, record).await.map(|()| Next::Now)
                    }
                    Prepared::Finished(version, result) => self.conclude(record, version, result).await,
                    Prepared::Interrupted(next) => Ok(next),
                };
            }
        };
        self.report(&record, digest, state, message);
        Ok(next)
    }

    /// Does all that a new target may interrupt.
    async fn prepare(&self, record: &Record, target: &Target, digest: &str) -> Prepared {
        if self.backoff.failures() == 0 {
            self.report(record, Some(digest), ChannelState::Downloading, "");
        }

        let applied = record.applied.as_ref();
        let (artifact, objects) =
            match self.downloader.download(digest, &target.architectures, applied.map(|it| it.created)).await {
                Ok(downloaded) => downloaded,
                Err(error) => {
                    let message = error_chain(&error);
                    tracing::warn!(channel = %target.channel, digest, message, "failed to download a version");
                    let (state, next) = match error {
                        DownloadError::Rejected(_) => (ChannelState::Failed, Next::Never),
                        error if error.is_transient() => (ChannelState::Downloading, Next::Backoff),
                        _ => (ChannelState::Failed, Next::Backoff),
                    };
                    self.report(record, Some(digest), state, &message);
                    return Prepared::Interrupted(next);
                }
            };

        let version = Version {
            digest: digest.to_owned(),
            created: artifact::created(&artifact.manifest),
            architectures: target.architectures.clone(),
            retry: target.retry.clone(),
        };
        match (objects.as_slice(), applied) {
            (_, Some(applied)) if target.is_met_by(applied) => Prepared::Finished(version, Ok(())),
            ([Manifest { object, .. }], Some(applied)) if artifact::is_release(object) && applied.digest == digest => {
                Prepared::Finished(version, Ok(()))
            }
            // An upgrade may wait days for its maintenance window, and has a record of its own.
            ([Manifest { object, .. }], _) if artifact::is_release(object) => {
                let on_progress = |message: &str| self.report(record, Some(digest), ChannelState::Applying, message);
                let result = release::install(self.site, &self.name, &version, object, on_progress).await;
                Prepared::Finished(version, result)
            }
            _ => Prepared::Downloaded(version),
        }
    }

    /// Applies a version, and the previous one again if that fails.
    async fn apply(&self, version: &Version, previous: Option<&Version>) -> Result<(), BoxError> {
        let (timeout, objects) = self.read_local(version).await?;
        let previous = match OptionFuture::from(previous.map(|previous| self.read_local(previous))).await {
            Some(Ok((_, objects))) => objects,
            // Damage to one version must not block all later ones.
            Some(Err(error)) => {
                tracing::warn!(channel = self.name, %error, "failed to read the previous version, which cannot be restored");
                Vec::new()
            }
            None => Vec::new(),
        };

        let bundle = Bundle::new(self.site.client.clone(), &self.name, self.followed_channels().await);
        let rollout = Rollout { site: self.site, bundle, objects, previous, timeout };
        rollout.run(self.superseded(version).boxed()).await
    }

    /// Without the hub, these are all that the site has ever followed.
    async fn followed_channels(&self) -> Vec<String> {
        let assigned = self
            .site
            .assignment
            .borrow()
            .as_ref()
            .map(|assignment| assignment.channels.iter().map(|(channel, _)| channel.name.clone()).collect());
        match assigned {
            Some(names) => names,
            None => self.records.names().await,
        }
    }

    /// Returns once a later version than `version` is ready to be applied.
    async fn superseded(&self, version: &Version) {
        let mut targets = self.targets.clone();
        loop {
            let target = targets.borrow_and_update().clone();
            if let Some(Target { digest: Some(digest), hold: None, architectures, .. }) = &target
                && *digest != version.digest
                && self.downloader.download(digest, architectures, Some(version.created)).await.is_ok()
            {
                return;
            }
            if targets.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    async fn read_local(&self, version: &Version) -> Result<(Duration, Vec<Manifest>), BoxError> {
        let mut registry = Reader::new(self.site.client.clone());
        let artifact = Artifact::read(&mut registry, &self.downloader.repository, &version.digest).await?;
        let mut objects = artifact::unpack(&artifact.content)?;
        objects.retain(|manifest| !artifact::is_release(&manifest.object));
        objects.extend(image_grants::of(&self.name, &objects));
        Ok((artifact.timeout(), objects))
    }

    async fn conclude(&mut self, record: Record, version: Version, result: Result<(), BoxError>) -> kube::Result<Next> {
        let record = match result {
            Ok(()) => {
                tracing::info!(channel = self.name, digest = version.digest, "applied a version");
                self.downloader.retain(&version.digest).await;
                Record { applied: Some(version), pending: None, failure: None }
            }
            Err(error) => {
                let message = abbreviate(&error_chain(&*error));
                tracing::warn!(channel = self.name, digest = version.digest, message, "failed to apply a version");
                let Version { digest, retry, .. } = version;
                let earlier = record.failure.filter(|failure| failure.digest == digest && failure.retry == retry);
                let attempts = earlier.map_or(0, |failure| failure.attempts) + 1;
                Record {
                    applied: record.applied,
                    pending: None,
                    failure: Some(Failure { digest, retry, attempts, message }),
                }
            }
        };

        self.records.set(&self.name, record).await?;
        self.is_attempt_due = false;
        self.backoff.reset();
        Ok(Next::Now)
    }

    /// Sets the channel's entry of the report. A channel that the site does not follow has none.
    fn report(&self, record: &Record, target: Option<&str>, state: ChannelState, message: &str) {
        let status = self.targets.borrow().as_ref().map(|assigned| ChannelStatus {
            channel: assigned.channel.clone(),
            applied: record.applied.as_ref().map(|applied| applied.digest.clone()),
            target: target.map(str::to_owned),
            retry: assigned.retry.clone(),
            state,
            message: abbreviate(message),
        });
        self.site.update_report(|report| {
            report.channels.retain(|status| status.channel.name != self.name);
            report.channels.extend(status);
            report.channels.sort_by(|a, b| a.channel.cmp(&b.channel));
        });
    }
}

/// The result of [`Follower::prepare`].
enum Prepared {
    /// The version is ready to be applied.
    Downloaded(Version),
    /// The version has nothing to apply.
    Finished(Version, Result<(), BoxError>),
    /// The download has failed, which has been reported.
    Interrupted(Next),
}
