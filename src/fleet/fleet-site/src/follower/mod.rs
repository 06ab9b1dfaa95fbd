//! Follows one channel: performs the actions of its [`Machine`], and reports its status.

mod machine;

use std::{future::pending, time::Duration};

use component_base::{Backoff, errors::error_chain};
use fleet::{
    ChannelState, ChannelStatus,
    artifact::{self, Artifact},
    image_grants,
    protocol::AppSecret,
};
use futures::{FutureExt, future::OptionFuture};
use jiff::Timestamp;
use kube::Client;
use manifest_file::Manifest;
use manifests::Bundle;
use serde_json::Value;
use tokio::{sync::watch, time::sleep};
use tower::BoxError;
use tracing::Instrument;

use self::machine::{Action, DownloadFault, Event, Machine, Status, Step, Timer};
use crate::{
    Site, abbreviate,
    apply::{self, Rollout},
    deployments,
    download::{DownloadError, Downloader},
    guards,
    health::{self, Subject},
    records::{Inputs, Record, Records, Version},
    release, removal, replicas, stores,
    targets::Target,
    templates, values,
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));

pub struct Follower<'a> {
    site: &'a Site,
    records: &'a Records,
    downloader: Downloader<'a>,
    name: String,
    targets: watch::Receiver<Option<Target>>,
}

impl<'a> Follower<'a> {
    pub fn new(
        site: &'a Site,
        records: &'a Records,
        hub: Client,
        name: String,
        targets: watch::Receiver<Option<Target>>,
    ) -> Self {
        let downloader = Downloader::new(site, records, hub, &name);
        Self { site, records, downloader, name, targets }
    }

    pub async fn run(mut self) {
        if let Err(error) = Box::pin(self.migrate_image_grants()).await {
            tracing::warn!(channel = self.name, %error, "failed to grant the applied version access to its images");
        }

        let mut machine = Machine::new(self.records.get(&self.name).await);
        loop {
            let target = self.targets.borrow_and_update().clone();
            let pending = machine.record().pending.as_ref().map(|version| &version.digest);
            let version = pending.or_else(|| target.as_ref()?.digest.as_ref());
            // At this level, the span is also on the warnings of the default filter.
            let span = tracing::error_span!("channel", channel = self.name, version);

            let mut step = Some(machine.start(target.clone()));
            while let Some(Step { status, action }) = step {
                if let Some(status) = status {
                    self.report(machine.record(), target.as_ref(), status);
                }
                let event = Box::pin(self.perform(machine.record(), action)).instrument(span.clone()).await;
                step = machine.handle(event);
            }
        }
    }

    /// Creates the grants of a version that 0.2.0 has applied without them. After an error, the next leader tries again.
    async fn migrate_image_grants(&self) -> Result<(), BoxError> {
        let record = self.records.get(&self.name).await;
        let Some(applied) = record.applied.as_ref().filter(|_| !record.has_image_grants) else { return Ok(()) };

        let (_, objects) = self.read_local(&applied.digest).await?;
        let bundle = self.bundle().await;
        let _guard = self.site.bundle_lock.lock().await;
        bundle.apply(image_grants::of(&self.name, &objects)).await?;
        Ok(self.records.set(&self.name, Record { has_image_grants: true, ..record }).await?)
    }

    async fn perform(&self, record: &Record, action: Action) -> Event {
        match action {
            Action::CancelUpgrade => api_event(release::cancel(self.site, &self.name).await, Event::UpgradeCancelled),
            Action::Download { digest, architectures, oldest } => {
                self.until_target_changes(self.download(digest, &architectures, self.oldest(oldest))).await
            }
            Action::Install { version, release } => {
                self.until_target_changes(self.install(record, version, &release)).await
            }
            Action::Apply { version, previous } => self.apply(version, previous).boxed().await,
            Action::Remove { digest, removal } => {
                match self.remove(digest.as_deref(), removal.delete_data).boxed().await {
                    Ok(note) => Event::Removed { digest, id: removal.id, note },
                    Err(error) => Event::RemovalFailed(error_chain(&*error)),
                }
            }
            Action::Restore { previous, failure } => {
                match apply::restore(self.site, self.records, &self.bundle().await, previous).await {
                    Ok(()) => Event::Restored(failure),
                    Err(error) => {
                        tracing::warn!(%error, "failed to restore the previous version");
                        Event::RestoreFailed(failure, error.to_string())
                    }
                }
            }
            Action::Retain(version) => {
                self.downloader.retain(&version.digest).await;
                Event::Retained(version)
            }
            Action::Store(next) => {
                api_event(self.records.set(&self.name, next.clone()).await, Event::Stored(Box::new(next)))
            }
            Action::Wait(timer) => tokio::select! {
                event = self.until_target_changes(wait(timer)) => event,
                event = self.report_health(record).boxed() => event,
            },
        }
    }

    /// The time of a version orders it only if the site distrusts the hub, or that has sent no number.
    fn oldest(&self, applied: Option<Timestamp>) -> Option<Timestamp> {
        let has_order = self.targets.borrow().as_ref().is_some_and(|target| target.order.is_some());
        applied.filter(|_| self.site.config.keys.is_some() || !has_order)
    }

    /// Keeps the `problem` of the channel's status current. It never returns.
    async fn report_health(&self, record: &Record) -> Event {
        let Some(applied) = &record.applied else { return pending().await };
        let objects = self.read_local(&applied.digest).await.map(|(_, objects)| objects).unwrap_or_default();
        let subjects = Vec::from_iter(objects.into_iter().map(|manifest| Subject::from(&manifest)));

        let report = |problems: Vec<String>| {
            self.site.update_report(|report| {
                for status in report.channels.iter_mut().filter(|status| status.channel.name == self.name) {
                    status.problem = abbreviate(&problems.join("; "));
                }
            });
        };
        health::report_problems(self.site, !self.problem().is_empty(), |snapshot| snapshot.problems(&subjects), report)
            .await
    }

    fn problem(&self) -> String {
        let report = self.site.report.borrow();
        report.channels.iter().find(|it| it.channel.name == self.name).map(|it| it.problem.clone()).unwrap_or_default()
    }

    async fn remove(&self, digest: Option<&str>, deletes_data: bool) -> Result<String, BoxError> {
        let objects = match OptionFuture::from(digest.map(|digest| self.read_local(digest))).await {
            Some(Err(error)) if deletes_data => return Err(error),
            read => read.and_then(Result::ok).map(|(_, objects)| objects).unwrap_or_default(),
        };
        removal::run(self.site, &self.bundle().await, objects, deletes_data).await
    }

    async fn apply(&self, mut version: Version, previous: Option<Version>) -> Event {
        // After a power cut, the hub may be out of reach. The version is then applied again once its secrets are known.
        let target = self
            .targets
            .borrow()
            .clone()
            .filter(|it| it.digest.as_ref() == Some(&version.digest) && it.inputs.is_some());
        let earlier = previous.as_ref().and_then(|previous| previous.inputs.clone());
        version.inputs = match (&target, version.inputs.take()) {
            (Some(target), _) => target.inputs.clone(),
            (None, Some(inputs)) => Some(Inputs { secrets: earlier.unwrap_or_default().secrets, ..inputs }),
            (None, None) => earlier,
        };

        let mut changes = values::Changes::default();
        let secrets = target.as_ref().map(|target| target.secrets.as_slice());
        let rollout = match self.prepare_rollout(&version, previous.as_ref(), secrets, &mut changes).await {
            Ok(rollout) => rollout,
            Err(error) => {
                changes.undo().await;
                return apply_event(Err(error), version, Vec::new());
            }
        };

        let result = Box::pin(rollout.run(self.superseded(&version).boxed())).await;
        // If the version has changed too, it is the likelier cause, and the old secrets may no longer be valid.
        if result.is_err() && previous.is_some_and(|previous| previous.digest == version.digest) {
            changes.undo().await;
        }
        if !changes.ignored.is_empty() {
            let names = Vec::from_iter(changes.ignored).join(", ");
            version.note = format!("ignores the secrets that the signed version does not declare: {names}");
        }
        apply_event(result, version, rollout.previous)
    }

    /// Drops `work` once the target differs from that of the current pass.
    async fn until_target_changes(&self, work: impl Future<Output = Event>) -> Event {
        let mut targets = self.targets.clone();
        tokio::select! {
            event = work => event,
            Ok(()) = targets.changed() => Event::TargetChanged,
        }
    }

    async fn download(&self, digest: String, architectures: &[String], oldest: Option<Timestamp>) -> Event {
        let error = match self.downloader.download(&digest, architectures, oldest).await {
            Ok((artifact, objects)) => {
                return Event::Downloaded { digest, created: artifact::created(&artifact.manifest), objects };
            }
            Err(error) => error,
        };

        let message = error_chain(&error);
        tracing::warn!(error = message, "failed to download a version");
        let fault = match error {
            DownloadError::Rejected(_) => DownloadFault::Rejected,
            error if error.is_transient() => DownloadFault::Transient,
            _ => DownloadFault::Persistent,
        };
        Event::DownloadFailed(fault, message)
    }

    async fn install(&self, record: &Record, version: Version, release: &Value) -> Event {
        let target = self.targets.borrow().clone();
        let on_progress = |message: &str| {
            self.report(record, target.as_ref(), Status::new(Some(&version.digest), ChannelState::Applying, message))
        };
        let previous =
            OptionFuture::from(record.applied.as_ref().map(|it| self.downloader.read(&self.name, &it.digest))).await;
        let previous = previous.iter().flatten().map(|manifest| &manifest.object).next();
        let result = release::install(self.site, &self.name, &version, release, previous, on_progress).await;
        apply_event(result, version, Vec::new())
    }

    /// Changes no workload, so a version that it rejects needs no restore.
    async fn prepare_rollout(
        &self,
        version: &Version,
        applied: Option<&Version>,
        secrets: Option<&[AppSecret]>,
        changes: &mut values::Changes,
    ) -> Result<Rollout<'a>, BoxError> {
        let (artifact, mut objects) = self.read_local(&version.digest).await?;
        if let Some(secrets) = secrets {
            values::write(self.site, &objects, secrets, changes).await?;
        }

        let mut previous = match OptionFuture::from(applied.map(|applied| self.read_local(&applied.digest))).await {
            // The new version may change the scale.
            Some(Ok((_, objects))) => replicas::keep(&self.site.client, objects).await?,
            // Damage to one version must not block all later ones.
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to read the previous version, which cannot be restored");
                Vec::new()
            }
            None => Vec::new(),
        };

        for (manifests, version) in [(&mut objects, Some(version)), (&mut previous, applied)] {
            if let Some(inputs) = version.and_then(|version| version.inputs.as_ref()) {
                templates::add_variables(manifests, &inputs.variables);
            }
            stores::select(&self.site.client, manifests).await?;
            deployments::amend(self.site, manifests).await?;
        }

        let timeout = artifact.timeout();
        let is_confirmed = artifact.is_confirmed();
        let rollout = Rollout {
            site: self.site,
            records: self.records,
            bundle: self.bundle().await,
            objects,
            previous,
            timeout,
            is_confirmed,
        };
        guards::check(&rollout).await?;
        Ok(rollout)
    }

    async fn bundle(&self) -> Bundle {
        let assigned = self
            .site
            .assignment
            .borrow()
            .as_ref()
            .map(|assignment| assignment.channels.iter().map(|(channel, _)| channel.name.clone()).collect());
        // Without the hub, its peers are all the channels that the site has ever followed.
        let peers: Vec<String> = match assigned {
            Some(names) => names,
            None => self.records.names().await,
        };

        let mut targets = Vec::new();
        for peer in peers.iter().filter(|peer| **peer != self.name) {
            targets.extend(self.downloader.latest(peer).await.into_iter().map(|manifest| (peer.clone(), manifest)));
        }
        let mut bundle = Bundle::new(self.site.client.clone(), &self.name, peers);
        bundle.set_peer_targets(targets);
        bundle
    }

    /// Returns once a later version than `version` is ready to be applied.
    async fn superseded(&self, version: &Version) {
        let mut targets = self.targets.clone();
        loop {
            let target = targets.borrow_and_update().clone();
            if let Some(Target { digest: Some(digest), hold: None, architectures, .. }) = &target
                && *digest != version.digest
                && !target.as_ref().is_some_and(|target| target.precedes(version))
                && self.downloader.download(digest, architectures, self.oldest(Some(version.created))).await.is_ok()
            {
                return;
            }
            if targets.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    async fn read_local(&self, digest: &str) -> Result<(Artifact, Vec<Manifest>), BoxError> {
        let artifact = Artifact::read(&self.downloader.repository, digest).await?;
        let mut objects = artifact::unpack(&artifact.content)?;
        objects.retain(|manifest| !artifact::is_release(&manifest.object));
        objects.extend(image_grants::of(&self.name, &objects));
        Ok((artifact, objects))
    }

    /// Sets the channel's entry of the report. A channel that the site does not follow has none.
    fn report(&self, record: &Record, target: Option<&Target>, status: Status) {
        // An apply may solve the problem.
        let problem = if status.state == ChannelState::Applying { String::new() } else { self.problem() };
        let status = target.map(|assigned| ChannelStatus {
            channel: assigned.channel.clone(),
            applied: record.applied.as_ref().map(|applied| applied.digest.clone()),
            target: status.digest,
            retry: assigned.retry.clone(),
            state: status.state,
            message: status.message,
            problem,
            values: assigned.values_revision.clone(),
            signed_at: record
                .applied
                .as_ref()
                .filter(|_| self.site.config.keys.is_some())
                .map(|applied| applied.created),
        });
        self.site.update_report(|report| {
            report.channels.retain(|status| status.channel.name != self.name);
            report.channels.extend(status);
            report.channels.sort_by(|a, b| a.channel.cmp(&b.channel));
        });
    }
}

async fn wait(timer: Option<Timer>) -> Event {
    let Some(timer) = timer else { return pending().await };
    match timer {
        Timer::Backoff(errors) => sleep(BACKOFF.delay_after(errors)).await,
        Timer::Attempt(delay) => sleep(delay).await,
    }
    Event::Elapsed(timer)
}

fn api_event(result: kube::Result<()>, success: Event) -> Event {
    let Err(error) = result else { return success };
    tracing::warn!(%error, "failed to record the state of a channel; retrying");
    Event::ApiFailed
}

fn apply_event(result: Result<(), BoxError>, version: Version, previous: Vec<Manifest>) -> Event {
    match result {
        Ok(()) => {
            tracing::info!("applied a version");
            Event::Applied(version)
        }
        Err(error) => {
            let message = error_chain(&*error);
            tracing::warn!(error = message, "failed to apply a version");
            Event::Failed { version, message, previous }
        }
    }
}
