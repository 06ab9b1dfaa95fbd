//! Assigns [writable layers](crate::writable_layers) to containers.
//!
//! Only containers of one image use a layer at the same time. Linux containers then share one mount, so that they see each other's locks.

use std::{
    collections::HashMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::blocking;
use cri::v1;
use futures::future::join_all;
use images::{Entry, IdMapping, LinuxImage, ResolvedImage, Store};
use mount_utils::subpath::{is_subpath, subpath_host_path};
use pod_annotations::{
    TASK,
    written_files::{NAMESPACE_UID, ROOT, TEMPORARY_FILES, WRITTEN_FILES},
};
use runtime_ipc::written_files::{Action, Layers, WrittenFiles};
use tokio::sync::OwnedMutexGuard;

use super::{Container, Lifecycle, Pods, Sandbox, network::user_range};
use crate::{
    supervisor::is_host_access,
    writable_layers::{self, AppLayers, Classifier, FILES_DIR, Layer, Patterns, seed},
};

/// The time that an app gets to exit before a task of another version uses its volume.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The layers of running replicas that a new container searches for data.
const SIBLINGS_MAX: usize = 8;

/// An app whose files are kept.
struct App {
    namespace: String,
    name: String,
    layers: AppLayers,
    patterns: Patterns,
}

/// The layer of a container that is being created. The app's layers do not change until this is dropped.
pub(super) struct Assignment {
    layer: Layer,
    /// The directory of a container that uses the layer already.
    shared_with: Option<PathBuf>,
    /// The mounts that start with the files that they hide.
    volumes: Vec<v1::Mount>,
    _lock: OwnedMutexGuard<()>,
}

/// The containers that have not exited, by the device and inode of their layer.
struct Users(HashMap<(u64, u64), Vec<Arc<Container>>>);

impl Pods {
    /// Selects the layer of a new container, if its Pod requests one, and mounts it at [`ROOT`] in `config`. A Wasm container's is
    /// complete, and a Linux container's needs [`Assignment::mount`].
    pub(super) async fn assign_layer(
        self: &Arc<Self>,
        sandbox: &Sandbox,
        config: &mut v1::ContainerConfig,
        image: &ResolvedImage,
    ) -> io::Result<Option<Assignment>> {
        let pod = sandbox.record.config();
        let is_app = |app: &App| config.metadata.as_ref().is_some_and(|container| container.name == app.name);
        let Some(app) = self.app_of(&pod)?.filter(is_app).map(Arc::new) else { return Ok(None) };

        let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
        let is_read_only = security.is_some_and(|security| security.readonly_rootfs)
            || matches!(image, ResolvedImage::Wasm(image) if matches!(image.entry, Entry::Spin(_)));
        let volume = config.mounts.extract_if(.., |mount| mount.container_path == ROOT).last();
        let has_user_namespace = user_range(&pod).is_ok_and(|range| range.is_some());
        match &volume {
            None if is_read_only => return Ok(None),
            Some(mount)
                if is_read_only || mount.readonly || is_subpath(Path::new(&mount.host_path)) || has_user_namespace =>
            {
                return Err(io::Error::other("a volume at / needs a writable root, no subPath and no user namespace"));
            }
            _ => {}
        }

        let lock = self.layer_locks.lock(&app.key()).await;
        let image_id = image.record().id.to_string();
        let is_task = TASK.get(&pod.annotations).is_ok_and(|is_task| is_task == Some(true));
        let volume = volume.map(|mount| Layer::new(mount.host_path.into()));
        if let Some(volume) = volume.clone().filter(|_| is_task) {
            // The release command of a new version needs the files of the running one, which the kubelet restarts afterwards.
            let mut users = self.with_layers(&app, move |_, users, _| Ok(users.of(&volume).to_vec())).await?;
            users.retain(|user| !has_image(user, &image_id));
            join_all(users.iter().map(|user| self.terminate(user, GRACE_PERIOD))).await;
        }

        let is_volume = volume.is_some();
        let own = app.layers.of_pod(&sandbox.record.metadata.name)?;
        let select = move |app: &App, users: &Users, classifier: Classifier<'_>| {
            let layer = volume.map_or_else(|| app.select_layer(own, &image_id, users, classifier), Ok)?;
            let user = users.of(&layer).first().cloned();
            match &user {
                Some(user) if !has_image(user, &image_id) => {
                    let pod = &user.sandbox.record.metadata.name;
                    return Err(io::Error::other(format!("Pod {pod} uses them with another image")));
                }
                Some(_) => {}
                None => app.prepare(&layer, is_volume, users, classifier)?,
            }
            Ok((layer, user))
        };
        let (layer, user) = self.with_layers(&app, select).await?;

        let is_volume_mount = |mount: &&v1::Mount| {
            !mount.readonly && mount.image.is_none() && !is_host_access(&self.root, sandbox.uid(), mount)
        };
        let assignment = Assignment {
            shared_with: user.map(|user| self.records.container_dir(user.sandbox.id(), user.id())),
            volumes: config.mounts.iter().filter(is_volume_mount).cloned().collect(),
            layer,
            _lock: lock,
        };
        let mounts = config.mounts.clone();

        // Another Pod can mount the volume elsewhere, and replace the directory with a symlink.
        let dir = assignment.layer.dir();
        let files = if is_volume { subpath_host_path(dir, Path::new(FILES_DIR)) } else { dir.join(FILES_DIR) };
        let host_path = files.to_string_lossy().into_owned();
        config.mounts.push(v1::Mount { container_path: ROOT.to_owned(), host_path, ..Default::default() });

        let ResolvedImage::Wasm(image) = image else { return Ok(Some(assignment)) };
        let image_files = image.files.clone();
        let now = self.clock.now().as_second();
        blocking::run(move || assignment.populate(image_files.as_deref(), &mounts, now).map(|()| Some(assignment)))
            .await
    }

    /// Deletes the unused layers of a stopped sandbox's app that have no data.
    pub(super) async fn release_layers(self: &Arc<Self>, sandbox: &Sandbox) {
        let Ok(Some(app)) = self.app_of(&sandbox.record.config()) else { return };
        let _lock = self.layer_locks.lock(&app.key()).await;
        let release = |app: &App, users: &Users, classifier: Classifier<'_>| app.unused_layers(users, classifier);
        if let Err(error) = self.with_layers(&Arc::new(app), release).await {
            tracing::warn!(%error, sandbox = sandbox.id(), "failed to delete temporary files");
        }
    }

    /// Handles [`WrittenFiles`].
    pub(crate) async fn written_files(self: &Arc<Self>, request: WrittenFiles) -> io::Result<Layers> {
        self.resumed.cancelled().await;
        let action = request.action();
        let WrittenFiles { namespace, namespace_uid, app, pod, temporary, .. } = request;
        let Some(name) = app else {
            let root = self.root.clone();
            blocking::run(move || writable_layers::remove_namespace(&root, &namespace, &namespace_uid)).await?;
            return Ok(Layers::default());
        };

        let layers = AppLayers::new(&self.root, &namespace, &namespace_uid, &name)?;
        let app = Arc::new(App { namespace, name, layers, patterns: Patterns::new(&temporary)? });
        let _lock = self.layer_locks.lock(&app.key()).await;
        let is_selected = move |name: &str| pod.as_deref().is_none_or(|pod| pod == name);
        match action {
            Action::List => {}
            Action::Prefer => {
                let prefer = move |app: &App, _: &Users, _: Classifier<'_>| {
                    app.layers.list()?.iter().try_for_each(|(pod, layer)| layer.set_preferred(is_selected(pod)))
                };
                self.with_layers(&app, prefer).await?;
            }
            Action::Drop => self.drop_layers(&app, is_selected).await?,
        }
        self.with_layers(&app, App::summarize).await
    }

    async fn drop_layers(
        self: &Arc<Self>,
        app: &Arc<App>,
        is_selected: impl Fn(&str) -> bool + Send + 'static,
    ) -> io::Result<()> {
        let select = move |app: &App, users: &Users, classifier: Classifier<'_>| {
            let mut selected = Vec::new();
            for (pod, layer) in app.layers.list()? {
                if is_selected(&pod) && layer.summarize(classifier)?.files > 0 {
                    selected.push((users.of(&layer).to_vec(), layer));
                }
            }
            Ok(selected)
        };

        for (users, layer) in self.with_layers(app, select).await? {
            join_all(users.iter().map(|user| self.terminate(user, Duration::ZERO))).await;
            self.with_layers(app, move |_, _, _| layer.remove()).await?;
        }
        Ok(())
    }

    fn app_of(&self, pod: &v1::PodSandboxConfig) -> io::Result<Option<App>> {
        let Some(name) = pod.annotations.get(WRITTEN_FILES) else { return Ok(None) };
        let annotation = |key| pod.annotations.get(key).map_or("", String::as_str);
        let namespace = pod.metadata.as_ref().map(|metadata| metadata.namespace.clone()).unwrap_or_default();
        Ok(Some(App {
            layers: AppLayers::new(&self.root, &namespace, annotation(NAMESPACE_UID), name)?,
            patterns: Patterns::new(annotation(TEMPORARY_FILES))?,
            name: name.clone(),
            namespace,
        }))
    }

    /// Runs `work` on a thread that may block. The caller holds the app's lock.
    async fn with_layers<T: Send + 'static>(
        self: &Arc<Self>,
        app: &Arc<App>,
        work: impl FnOnce(&App, &Users, Classifier<'_>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let pods = self.clone();
        let app = app.clone();
        blocking::run(move || {
            let image_layers = |id: &str| pods.images.layer_dirs(id);
            let classifier = Classifier { patterns: &app.patterns, image_layers: &image_layers };
            work(&app, &pods.layer_users(&app.namespace)?, classifier)
        })
        .await
    }

    /// Also completes the unmounts of the exited containers, so that a layer without users can be changed. This blocks.
    fn layer_users(&self, namespace: &str) -> io::Result<Users> {
        let is_in_namespace = |container: &&Arc<Container>| container.sandbox.record.metadata.namespace == namespace;
        let containers = Vec::from_iter(self.table.lock().containers.values().filter(is_in_namespace).cloned());

        let mut users = HashMap::<_, Vec<_>>::new();
        for container in containers {
            let Some(dir) = layer_dir(&container) else { continue };
            if matches!(*container.state.lock(), Lifecycle::Exited { .. }) {
                let dir = self.records.container_dir(container.sandbox.id(), container.id());
                Store::unmount_root(&dir).map_err(io::Error::other)?;
            } else if let Some(key) = inode(&dir) {
                users.entry(key).or_default().push(container);
            }
        }
        Ok(Users(users))
    }
}

impl App {
    fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Selects a layer with data, so that a replacement, a replica or a task sees the app's files, and otherwise the Pod's `own`.
    fn select_layer(&self, own: Layer, image_id: &str, users: &Users, classifier: Classifier<'_>) -> io::Result<Layer> {
        if own.summarize(classifier)?.files > 0 {
            return Ok(own);
        }

        let is_compatible = |layer: &Layer| users.of(layer).first().is_some_and(|user| has_image(user, image_id));
        let siblings = self.layers.list()?.into_iter().map(|(_, layer)| layer).filter(is_compatible);
        for sibling in siblings.take(SIBLINGS_MAX) {
            if sibling.summarize(classifier)?.files > 0 {
                return Ok(sibling);
            }
        }

        self.layers.create_dir()?;
        Ok(self.unused_layers(users, classifier)?.into_iter().next().unwrap_or(own))
    }

    /// Prunes a layer that has no users. A volume also gets the data that Pods have left.
    fn prepare(&self, layer: &Layer, is_volume: bool, users: &Users, classifier: Classifier<'_>) -> io::Result<()> {
        layer.prune(classifier)?;
        if is_volume {
            for left in self.unused_layers(users, classifier)? {
                layer.adopt(&left, classifier)?;
            }
        }
        Ok(())
    }

    /// Releases the layers that have no users, and returns those that remain.
    fn unused_layers(&self, users: &Users, classifier: Classifier<'_>) -> io::Result<Vec<Layer>> {
        let mut remaining = Vec::new();
        for (_, layer) in self.layers.list()? {
            if users.of(&layer).is_empty() && layer.release(classifier)? {
                remaining.push(layer);
            }
        }
        Ok(remaining)
    }

    fn summarize(&self, users: &Users, classifier: Classifier<'_>) -> io::Result<Layers> {
        let mut layers = Vec::new();
        for (pod, layer) in self.layers.list()? {
            let is_in_use = !users.of(&layer).is_empty();
            layers.push(runtime_ipc::written_files::Layer { pod, is_in_use, ..layer.summarize(classifier)? });
        }
        layers.retain(|layer| layer.files > 0);
        Ok(Layers { layers })
    }
}

impl Assignment {
    /// Mounts the root file system of the Linux container in `dir`. This blocks.
    pub(super) fn mount(
        &self,
        images: &Store,
        image: &LinuxImage,
        dir: &Path,
        mounts: &[&Path],
        owners: Option<IdMapping<'_>>,
    ) -> io::Result<PathBuf> {
        let root = match &self.shared_with {
            Some(other_dir) => images.share_root(image, dir, other_dir).map_err(io::Error::other)?,
            None => self.layer.mount(images, image, dir, mounts, owners)?,
        };
        self.seed_volumes(&root)?;
        Ok(root)
    }

    fn populate(&self, image_files: Option<&Path>, mounts: &[v1::Mount], now_seconds: i64) -> io::Result<()> {
        if self.shared_with.is_some() {
            return Ok(());
        }

        let is_file = |mount: &&v1::Mount| Path::new(&mount.host_path).is_file();
        let file_mounts =
            Vec::from_iter(mounts.iter().filter(is_file).map(|mount| PathBuf::from(&mount.container_path)));
        self.seed_volumes(&self.layer.populate(image_files, &file_mounts, now_seconds)?.path())
    }

    fn seed_volumes(&self, root: &Path) -> io::Result<()> {
        let mut volumes = self.volumes.iter().filter(|mount| !is_subpath(Path::new(&mount.host_path)));
        volumes.try_for_each(|mount| {
            seed::copy_if_empty(root, Path::new(&mount.container_path), Path::new(&mount.host_path))
        })
    }
}

impl Users {
    fn of(&self, layer: &Layer) -> &[Arc<Container>] {
        inode(layer.dir()).and_then(|key| self.0.get(&key)).map_or(&[], Vec::as_slice)
    }
}

/// Returns the directory of a container's layer, unless that is in a volume.
pub(super) fn own_layer_dir(container: &Container) -> Option<PathBuf> {
    let mount = root_mount(container).filter(|mount| !is_subpath(Path::new(&mount.host_path)))?;
    Path::new(&mount.host_path).parent().filter(|_| mount.host_path.ends_with(FILES_DIR)).map(Path::to_owned)
}

fn layer_dir(container: &Container) -> Option<PathBuf> {
    Path::new(&root_mount(container)?.host_path).parent().map(Path::to_owned)
}

fn root_mount(container: &Container) -> Option<v1::Mount> {
    container.record.status().mounts.pop().filter(|mount| mount.container_path == ROOT)
}

/// A CSI volume has another path for each Pod.
fn inode(dir: &Path) -> Option<(u64, u64)> {
    fs::metadata(dir).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

fn has_image(container: &Container, image_id: &str) -> bool {
    container.record.images.first().is_some_and(|id| **id == *image_id)
}
