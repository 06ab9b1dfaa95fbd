//! The provisioner of volumes that are folders of nodes. Kubernetes leaves provisioning to others; this one does as they do.
//!
//! ```text
//!   claim ─ scheduler: selected-node ─► volume pvc-UID ─ binder ─► pod ─► its kubelet makes the folder
//!   claim gone ─ binder: Released ────► its kubelet removes the folder ─► the volume goes
//! ```
//!
//! The volume is the record of the folder: it is there before the folder, and after it. So whoever is killed between two steps
//! leaves nothing behind, and whoever comes after goes on.

pub mod plan;

use std::sync::Arc;

use component_helpers::local_volumes::{NODE, PATH};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube::{Client, ResourceExt};
use serde_json::json;

use self::plan::{FINALIZER, Providing, Reclaiming};
use crate::{
    framework::{
        Context, Informer, Key, Objects, Outcome, Queue, Recorder, SyncError, is_conflict, is_gone, message_of,
        spawn_workers,
    },
    missing::{Missing, Verdict},
    nodelifecycle::plan::readiness,
    persistentvolume::plan::{SELECTED_NODE, class_of_claim},
    pvprotection,
};

const NAME: &str = "local-volume-provisioner";
/// The index of volumes by the node on which they are.
const BY_NODE: &str = "local-volume-node";
/// Removing much takes a while, and others wait.
const REMOVALS_AT_ONCE: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Work {
    Class,
    Claim(Key),
}

struct Provisioner {
    client: Client,
    nodes: Informer<Node>,
    classes: Objects<StorageClass>,
    claims: Objects<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    missing: Missing,
    recorder: Recorder,
}

/// Starts it.
pub fn start(context: &Context) {
    let (client, recorder) = context.identity(NAME);
    let (nodes, classes) = (context.informers.of::<Node>(), context.informers.of::<StorageClass>());
    let (claims, volumes) =
        (context.informers.of::<PersistentVolumeClaim>(), context.informers.of::<PersistentVolume>());
    volumes.add_index(BY_NODE, |volume| volume.annotations().get(NODE).cloned().into_iter().collect());
    let (providing, reclaiming) = (Queue::new(context.clock.clone()), Queue::new(context.clock.clone()));

    let (of_node, of_volume, all) = (providing.clone(), reclaiming.clone(), volumes.clone());
    nodes.on_change(move |change| {
        let stands = |node: &Arc<Node>| (plan::folder(node).is_some(), readiness(node) == "True");
        if change.old.as_ref().map(stands) != change.new.as_ref().map(stands) {
            of_node.add(Work::Class);
            let here = all.by_index(BY_NODE, &change.object().name_any());
            here.iter().for_each(|volume| of_volume.add(Key::of(&**volume)));
        }
    });
    let (of_class, all) = (providing.clone(), claims.clone());
    classes.on_change(move |_| {
        of_class.add(Work::Class);
        let chosen = all.list().into_iter().filter(|claim| plan::selected_node(claim).is_some());
        chosen.for_each(|claim| of_class.add(Work::Claim(Key::of(&*claim))));
    });
    let of_claim = providing.clone();
    claims.on_change(move |change| of_claim.add(Work::Claim(Key::of(&**change.object()))));
    let (of_gone, of_volume) = (providing.clone(), reclaiming.clone());
    volumes.on_change(move |change| {
        of_volume.add(Key::of(&**change.object()));
        if let Some(key) = claim_of(change.object()).filter(|_| change.new.is_none()) {
            of_gone.add(Work::Claim(key));
        }
    });

    let provisioner = Arc::new(Provisioner {
        nodes,
        classes: Objects::new(client.clone(), classes, context.clock.clone()),
        claims: Objects::new(client.clone(), claims, context.clock.clone()),
        volumes: Objects::new(client.clone(), volumes, context.clock.clone()),
        missing: Missing::new(client.clone(), context.clock.clone()),
        client,
        recorder,
    });
    let provider = provisioner.clone();
    spawn_workers(context, NAME, 1, &providing, move |work| {
        let provider = provider.clone();
        async move {
            match work {
                Work::Class => provider.offer().await?,
                Work::Claim(key) => provider.provide(&key).await?,
            }
            Ok(Outcome::Done)
        }
    });
    spawn_workers(context, NAME, REMOVALS_AT_ONCE, &reclaiming, move |key| {
        let provisioner = provisioner.clone();
        async move { provisioner.reclaim(&key).await }
    });
}

/// The claim for which a volume is.
fn claim_of(volume: &PersistentVolume) -> Option<Key> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(Key::new(claim.namespace.as_deref()?, claim.name.as_deref()?))
}

impl Provisioner {
    /// Has a class by which claims ask for such volumes.
    async fn offer(&self) -> Result<(), SyncError> {
        let Some(class) = plan::class(&self.nodes.list(), &self.classes.cache().list()) else { return Ok(()) };
        match self.classes.create("", &class).await {
            Err(error) if !is_conflict(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }

    async fn provide(&self, key: &Key) -> Result<(), SyncError> {
        let Some(claim) = self.claims.cache().get(key) else { return Ok(()) };
        let class = class_of_claim(&claim).and_then(|name| self.classes.cache().get(&Key::new("", name)));
        let node = plan::selected_node(&claim).and_then(|name| self.nodes.get(&Key::new("", name.as_str())));
        let failed = |why: &str| {
            let class = class_of_claim(&claim).unwrap_or_default();
            let words = format!("failed to provision volume with StorageClass {class:?}: {why}");
            self.recorder.warning(&*claim, "ProvisioningFailed", words);
        };
        match plan::claim(&claim, class.as_deref(), node.as_deref()) {
            Providing::Rest => {}
            Providing::Refuse(why) => failed(&why),
            Providing::GiveBack(why) => {
                failed(&why);
                let annotations = json!({SELECTED_NODE: null});
                let patch = json!({"metadata": {"uid": claim.metadata.uid, "annotations": annotations}});
                self.claims.patch(key, &patch).await?;
            }
            Providing::Make(volume) => {
                let name = volume.name_any();
                if self.volumes.cache().get(&Key::of(&*volume)).is_some() {
                    return Ok(());
                }
                let words = format!("External provisioner is provisioning volume for claim \"{key}\"");
                self.recorder.normal(&*claim, "Provisioning", words);
                match self.volumes.create("", &volume).await {
                    Err(error) if !is_conflict(&error) => {
                        failed(&message_of(&error));
                        return Err(error.into());
                    }
                    _ => {
                        let words = format!("Successfully provisioned volume {name}");
                        self.recorder.normal(&*claim, "ProvisioningSucceeded", words);
                    }
                }
            }
        }
        Ok(())
    }

    async fn reclaim(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(volume) = self.volumes.cache().get(key) else { return Ok(Outcome::Done) };
        let name = match plan::volume(&volume) {
            Reclaiming::Rest => return Ok(Outcome::Done),
            Reclaiming::LetGo => {
                self.let_go(&volume).await?;
                return Ok(Outcome::Done);
            }
            Reclaiming::Remove(node) => node,
        };
        if self.is_claimed(&volume).await? {
            return Ok(Outcome::Done);
        }
        let failed = |why: String| self.recorder.warning(&*volume, "VolumeFailedDelete", why);
        match self.nodes.get(&Key::new("", name)) {
            Some(node) => {
                self.missing.seen(name);
                if readiness(&node) != "True" {
                    failed(format!("node {name:?} is away: the volume's data is removed when it is back"));
                    return Ok(Outcome::Done);
                }
                if let Err(error) = self.remove_folder(name, key).await {
                    failed(format!("node {name:?} does not remove the volume's data: {}", message_of(&error)));
                    return Err(error.into());
                }
            }
            None => match self.missing.judge(name).await? {
                Verdict::After(time) => return Ok(Outcome::After(time)),
                Verdict::Back => return Ok(Outcome::Done),
                Verdict::Gone => failed(format!("node {name:?} is gone, and the volume's data stays on its disk")),
            },
        }
        self.let_go(&volume).await?;
        self.volumes.delete(&volume).await?;
        Ok(Outcome::Done)
    }

    /// Whether the claim of a volume is there after all. Data is not removed on the word of a cache.
    async fn is_claimed(&self, volume: &PersistentVolume) -> Result<bool, SyncError> {
        let Some(key) = claim_of(volume) else { return Ok(false) };
        let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
        match self.claims.get(&key).await {
            Err(error) if is_gone(&error) => Ok(false),
            claim => Ok(claim?.metadata.uid.as_ref() == uid),
        }
    }

    async fn remove_folder(&self, node: &str, volume: &Key) -> kube::Result<()> {
        let request = http::Request::delete(format!("/api/v1/nodes/{node}/proxy{PATH}/{volume}"));
        let request = request.body(Vec::new()).map_err(kube::Error::HttpError)?;
        self.client.request_text(request).await.map(drop)
    }

    /// Holds the volume no longer.
    async fn let_go(&self, volume: &PersistentVolume) -> Result<(), SyncError> {
        let Some(finalizers) = pvprotection::plan::plan(FINALIZER, volume.finalizers(), true, false) else {
            return Ok(());
        };
        let patch =
            json!({"metadata": {"resourceVersion": volume.metadata.resource_version, "finalizers": finalizers}});
        match self.volumes.patch(&Key::of(volume), &patch).await {
            Err(error) if !is_gone(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }
}
