//! The locations of an app's data, according to its Pod template. [`super::locate`] adds its runtime configuration.

use std::{collections::BTreeMap, fmt, path::Path};

use k8s_openapi::api::core::v1::{PodTemplateSpec, Volume, VolumeMount};
use pod_annotations::{
    BLOBSTORE, KEY_VALUE, SQLITE,
    key_value::{DEFAULT_STORE, Scope},
    placement::{BLOBS_LABEL, Placement},
    written_files::WRITTEN_FILES,
};

use crate::linux_pod;

/// The persistent data of an app.
pub struct Data {
    /// `None` if the databases are deleted with their container.
    pub sqlite: Option<Location>,
    /// The key-value stores.
    pub key_value: Location,
    /// `None` if the blobs are deleted with their container.
    pub blobstore: Option<Location>,
    /// The claims that its containers mount.
    pub volumes: Vec<Mount>,
    /// Whether the nodes keep the files that it writes elsewhere.
    pub keeps_files: bool,
    /// The mount of a Spin runtime configuration, which can override the locations of stores and databases.
    pub runtime_config: Option<Box<(VolumeMount, Volume)>>,
}

/// A mounted PersistentVolumeClaim.
pub struct Mount {
    /// The name of the claim.
    pub claim: String,
    /// The mount path in the container.
    pub path: String,
    sub_path: String,
}

/// The place of one kind of data. Equal locations have the same data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// The replicated databases of this app.
    Replicated(String),
    /// The replicated database with the blobs of this app.
    ReplicatedBlobs(String),
    /// The stores of the namespace.
    NamespaceStore,
    /// The stores of this app.
    PrivateStores(String),
    /// The store `default` of this app, and the other stores of the namespace.
    AppStore(String),
    /// `AppStore` if the image is a Spin application, and otherwise `NamespaceStore`.
    SpinStore(String),
    /// A directory relative to the root of a PVC.
    #[expect(missing_docs, reason = "the variant explains them")]
    Claim { claim: String, dir: String },
    /// A directory of the container on any other volume.
    Directory(String),
    /// A file of the container, which a runtime configuration names.
    File(String),
    /// A kind of server. Its URL may contain a password.
    Server(&'static str),
}

impl Data {
    /// `workload` owns the replicated databases and blobs, unless an annotation names another app.
    pub fn of(template: &PodTemplateSpec, workload: &str) -> Self {
        let annotation = |name| annotations(template).get(name).map(|value: &String| value.trim());
        let volumes = mounted_claims(template);
        let labels = template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
        let is_linux_target = labels.is_some_and(|labels| labels.contains_key(linux_pod::LABEL));

        let locate = |key, replicated: fn(String) -> Location| match Placement::parse(annotation(key)) {
            Placement::Replicated(_) if is_linux_target => None,
            Placement::Replicated(app) => Some(replicated(app.unwrap_or(workload).to_owned())),
            Placement::Temporary => None,
            Placement::Other(url) if url.starts_with("s3://") => Some(Location::Server("an S3 bucket")),
            Placement::Other(dir) => Some(Location::directory(dir, &volumes)),
        };
        let sqlite = locate(SQLITE.key, Location::Replicated);
        let blobstore = locate(BLOBSTORE.key, Location::ReplicatedBlobs);
        let key_value = annotation(KEY_VALUE.key).map_or(Location::NamespaceStore, |value| {
            match (Scope::parse(value), value.strip_prefix("file:")) {
                (Some(Scope::Namespace), _) => Location::NamespaceStore,
                (Some(Scope::Private(app)), _) => Location::PrivateStores(app.to_owned()),
                (Some(Scope::App(app)), _) => Location::AppStore(app.to_owned()),
                (Some(Scope::AppIfSpin(app)), _) => Location::SpinStore(app.to_owned()),
                (None, Some(dir)) => Location::directory(dir, &volumes),
                (None, None) => Location::Server("a Redis server"),
            }
        });

        let runtime_config = mounted_at(template, spin_app::RUNTIME_CONFIG_PATH);
        let runtime_config = runtime_config.map(|(mount, volume)| Box::new((mount.clone(), volume.clone())));
        let keeps_files = annotation(WRITTEN_FILES).is_some();
        Self { sqlite, key_value, blobstore, volumes, keeps_files, runtime_config }
    }

    /// Returns each kind of data with its location, if it has one.
    pub fn locations(&self) -> [(Kind, Option<&Location>); 3] {
        [
            (Kind { name: "SQLite", annotation: SQLITE.key }, self.sqlite.as_ref()),
            (Kind { name: "key-value", annotation: KEY_VALUE.key }, Some(&self.key_value)),
            (Kind { name: "blobstore", annotation: BLOBSTORE.key }, self.blobstore.as_ref()),
        ]
    }

    /// Returns a line for each location and volume. A Linux container has no access to the databases and stores of Wasm guests.
    pub fn describe(&self, is_linux: bool) -> Vec<String> {
        let volumes = self.volumes.iter().map(Mount::to_string);
        if is_linux && self.keeps_files {
            return volumes.collect();
        }
        if is_linux {
            let files = if self.volumes.is_empty() { "no volume, so all files" } else { "all other files" };
            return volumes.chain([format!("{files} are deleted with their container")]).collect();
        }

        let locations = self.locations().into_iter().filter_map(|(kind, location)| Some(kind.describe(location?)));
        let mut lines: Vec<_> = locations.chain(volumes).collect();
        if self.runtime_config.is_some() {
            lines.push(format!("{} may select other stores and databases", spin_app::RUNTIME_CONFIG_PATH));
        }
        lines
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} in the volume {}", self.path, self.claim)
    }
}

/// A kind of data, and the Pod annotation that selects its location.
pub struct Kind {
    /// Such as `SQLite`.
    pub name: &'static str,
    /// The annotation's key.
    pub annotation: &'static str,
}

impl Kind {
    /// Returns a phrase such as `SQLite in the volume data`.
    pub fn describe(&self, location: &Location) -> String {
        format!("{} in {location}", self.name)
    }
}

impl Location {
    /// Returns the app that owns the key-value store `default`.
    pub fn store_owner(&self) -> Option<&str> {
        match self {
            Self::PrivateStores(app) | Self::AppStore(app) | Self::SpinStore(app) => Some(app),
            _ => None,
        }
    }

    /// Resolves a directory of the container to the innermost mount that contains it.
    fn directory(dir: &str, volumes: &[Mount]) -> Self {
        let containing =
            volumes.iter().filter_map(|mount| Some((mount, Path::new(dir).strip_prefix(&mount.path).ok()?)));
        let Some((mount, relative)) = containing.max_by_key(|(mount, _)| mount.path.len()) else {
            return Self::Directory(dir.to_owned());
        };

        let dir = Path::new(&mount.sub_path).join(relative);
        Self::Claim { claim: mount.claim.clone(), dir: dir.components().as_path().display().to_string() }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replicated(app) => write!(formatter, "the replicated databases {app}/*"),
            Self::ReplicatedBlobs(app) => write!(formatter, "the replicated database {app}/{BLOBS_LABEL}"),
            Self::PrivateStores(app) => write!(formatter, "the stores {app}/*"),
            Self::NamespaceStore => write!(formatter, "the namespace's shared store {DEFAULT_STORE}"),
            Self::AppStore(app) => write!(formatter, "the store {app}/{DEFAULT_STORE}"),
            Self::SpinStore(app) => {
                write!(
                    formatter,
                    "the store {app}/{DEFAULT_STORE} (or {DEFAULT_STORE}, if it is not a Spin application)"
                )
            }
            Self::Claim { claim, dir } if dir.is_empty() => write!(formatter, "the volume {claim}"),
            Self::Claim { claim, dir } => write!(formatter, "the directory {dir} of the volume {claim}"),
            Self::Directory(dir) => write!(formatter, "the directory {dir}"),
            Self::File(path) => write!(formatter, "the file {path}"),
            Self::Server(server) => formatter.write_str(server),
        }
    }
}

/// Returns the annotations of a Pod template.
pub fn annotations(template: &PodTemplateSpec) -> &BTreeMap<String, String> {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    template.metadata.as_ref().and_then(|metadata| metadata.annotations.as_ref()).unwrap_or(&NONE)
}

/// Returns the mount at `path` of any container, and its volume.
pub fn mounted_at<'a>(template: &'a PodTemplateSpec, path: &str) -> Option<(&'a VolumeMount, &'a Volume)> {
    let spec = template.spec.as_ref()?;
    let mut mounts = spec.containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());
    let mount = mounts.find(|mount| Path::new(&mount.mount_path) == Path::new(path))?;
    Some((mount, spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?))
}

fn mounted_claims(template: &PodTemplateSpec) -> Vec<Mount> {
    let Some(spec) = &template.spec else { return Vec::new() };
    let mounts = spec.containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());
    mounts
        .filter_map(|mount| {
            let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
            Some(Mount {
                claim: volume.persistent_volume_claim.as_ref()?.claim_name.clone(),
                path: mount.mount_path.clone(),
                sub_path: mount.sub_path.clone().unwrap_or_default(),
            })
        })
        .collect()
}
