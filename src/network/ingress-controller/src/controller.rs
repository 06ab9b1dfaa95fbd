//! The reconcile loop.

use std::{sync::Arc, time::Duration};

use component_base::Backoff;
use event_recorder::{Recorder, Severity};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::{JoinError, spawn_blocking},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Config, Settings,
    acme::{Issuer, notify_at},
    claim_order::ClaimOrder,
    incremental::{Plan, Translator},
    local_ca::LocalCa,
    snapshot::{Snapshot, Store},
    translate::{Translation, Warning, acme::published_challenges},
    watches::Watches,
    writes::Write,
};

const WRITE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(30));
const MAX_CONCURRENT_WRITES: usize = 16;

struct Controller {
    config: Config,
    settings: Arc<Settings>,
    recorder: Recorder,
    watches: Watches,
    /// `None` while automatic HTTPS is off.
    issuer: Option<Issuer>,
    local_ca: LocalCa,
    /// Notifies `renewal_due` when a certificate of the local CA is due, or the clock jumps.
    renewal_timer: Option<AbortOnDropHandle<()>>,
    renewal_due: Arc<Notify>,
    /// `None` until the stored claims have been listed. The mutex only lends it to a blocking task.
    translator: Option<Arc<Mutex<Translator>>>,
}

enum Outcome {
    /// Nothing had to be written.
    Converged,
    /// A watch is about to sync or to deliver a write, which triggers the next reconcile.
    Pending,
    Failed,
}

pub async fn run(config: Config, recorder: Recorder) {
    let watches = Watches::start(config.client.clone(), &config.settings);
    let settings = Arc::new(config.settings.clone());
    let acme = settings.acme.clone().filter(|_| config.enabled);
    let issuer = acme.map(|acme| Issuer::start(acme, config.client.clone(), config.clock.clone(), recorder.clone()));
    let mut controller = Controller {
        config,
        settings,
        recorder,
        watches,
        issuer,
        local_ca: LocalCa::default(),
        renewal_timer: None,
        renewal_due: Arc::default(),
        translator: None,
    };
    let mut backoff = WRITE_BACKOFF;

    loop {
        match controller.reconcile().await {
            Outcome::Converged if !controller.config.enabled => return,
            Outcome::Converged | Outcome::Pending => {
                backoff.reset();
                controller.changed().await;
            }
            Outcome::Failed => {
                // A change ends the wait, so an object that cannot be written does not delay the others.
                let _ = tokio::time::timeout(backoff.next_delay(), controller.changed()).await;
            }
        }
    }
}

impl Controller {
    async fn changed(&mut self) {
        let issuer = self.issuer.as_mut();
        let acme_changed = async move {
            match issuer {
                Some(issuer) => issuer.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.watches.changed() => {}
            () = self.renewal_due.notified() => {}
            () = acme_changed => {}
        }
    }

    /// Returns `None` while any watch is unsynced.
    fn snapshot(&mut self) -> Option<Snapshot> {
        let mut snapshot = self.watches.snapshot(self.config.virtual_ip, self.settings.clone())?;
        if let Some(issuer) = &self.issuer {
            snapshot.acme = Arc::new(issuer.state()?);
        }
        snapshot.local_ca = self.local_ca.state.clone();
        Some(snapshot)
    }

    async fn reconcile(&mut self) -> Outcome {
        let plan = match self.plan().await {
            Ok(plan) => plan,
            Err(outcome) => return outcome,
        };
        for Warning { source, reason, message } in plan.new_warnings {
            self.recorder.record(source.reference(), Severity::Warning, reason, message);
        }

        // Claims are stored before their hosts are served. A failure does not hold back the routes, which may carry a new
        // restriction.
        let mut outcome = self.execute_in_order(plan.claim_writes).await;

        // Additions precede deletions, so that requests do not fall to a less specific host in between. Statuses come
        // last, because clients take them as the signal to connect.
        for batch in [plan.virtual_host_upserts, plan.virtual_host_deletions, plan.other_writes] {
            if batch.is_empty() {
                continue;
            }
            let has_failed = !self.execute(batch).await || matches!(outcome, Outcome::Failed);
            outcome = if has_failed { Outcome::Failed } else { Outcome::Pending };
        }
        outcome
    }

    /// Releases the snapshot before any write is sent. A cache must copy its store for a change while a snapshot refers to it.
    async fn plan(&mut self) -> Result<Plan, Outcome> {
        let snapshot = self.snapshot().ok_or(Outcome::Pending)?;
        let published = self.watches.published().ok_or(Outcome::Pending)?;
        let stored_claims = self.watches.stored_claims().ok_or(Outcome::Pending)?;
        let new_translator = || Arc::new(Mutex::new(Translator::new(ClaimOrder::load(&stored_claims))));
        let translator = self.translator.get_or_insert_with(new_translator).clone();

        let mut translation = match self.translate(&translator, snapshot.clone(), &published).await {
            Ok(translation) => translation,
            Err(error) => {
                tracing::error!(%error, "failed to translate Ingresses and Gateways");
                return Err(Outcome::Failed);
            }
        };
        if let Some(issuer) = &mut self.issuer {
            issuer.set_published(published_challenges(&snapshot, &translation, &published));
            let requests = translation.certificate_requests.iter();
            let requests = requests.map(|(subject, source)| (subject, source.reference())).collect();
            translation.writes.extend(issuer.reconcile(&snapshot.acme, requests));
        }
        self.watches.set_backend_pods(&translation.pod_selectors);

        Ok(translator.lock().commit(translation, &published, &stored_claims))
    }

    /// Translates off the async runtime. If the objects refer to new Secrets or ConfigMaps, it translates the same objects again
    /// with those. Starting over from a new snapshot would publish nothing for as long as new references keep arriving.
    /// It does the same with new certificates of the local CA, so that a new leader never publishes a host without its certificate.
    async fn translate(
        &mut self,
        translator: &Arc<Mutex<Translator>>,
        mut snapshot: Snapshot,
        published: &Store<Secret>,
    ) -> Result<Translation, JoinError> {
        let mut has_local_certificates = false;
        loop {
            let input = snapshot.clone();
            let enabled = self.config.enabled;
            let now = self.config.clock.now();
            let translator = translator.clone();
            let stored = published.clone();
            let mut translation =
                spawn_blocking(move || translator.lock().translate(&input, &stored, enabled, now)).await?;
            if enabled {
                self.local_ca.add_references(&snapshot, &mut translation);
            }
            if self.watches.set_referenced(&translation.referenced) {
                self.watches.sync_referenced(&mut snapshot).await;
                continue;
            }

            if enabled {
                self.local_ca.reconcile(&snapshot, published, &mut translation, now);
            }
            if has_local_certificates || self.local_ca.state == snapshot.local_ca {
                self.renewal_timer = self.local_ca.state.next_check(now).map(|deadline| {
                    let timer = notify_at(deadline, self.config.clock.clone(), self.renewal_due.clone());
                    AbortOnDropHandle::new(tokio::spawn(timer))
                });
                return Ok(translation);
            }
            snapshot.local_ca = self.local_ca.state.clone();
            has_local_certificates = true;
        }
    }

    /// Stops at the first write that fails.
    async fn execute_in_order(&self, writes: Vec<Write>) -> Outcome {
        let mut outcome = Outcome::Converged;
        for write in writes {
            if !self.execute(vec![write]).await {
                return Outcome::Failed;
            }
            outcome = Outcome::Pending;
        }
        outcome
    }

    /// Attempts all writes, and returns whether they succeeded.
    async fn execute(&self, batch: Vec<Write>) -> bool {
        let client = self.config.client.clone();
        let results = stream::iter(batch).map(move |write| write.execute(client.clone()));
        let results: Vec<_> = results.buffer_unordered(MAX_CONCURRENT_WRITES).collect().await;

        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            tracing::warn!("{error}; retrying");
        }
        results.iter().all(Result::is_ok)
    }
}
