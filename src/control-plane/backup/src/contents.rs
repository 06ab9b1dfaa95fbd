//! Reads single objects, databases and key-value stores from a snapshot, for a restore into a running cluster.
//!
//! The snapshot's keyspaces are installed in a scratch directory, and read there with the servers' own code. Memory use therefore
//! does not depend on the size of the values. The registry's blobs are never unpacked.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufReader, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use component_base::SharedEntropy;
use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
};
use guest_data::Replica;
use k8s_openapi::api::core::v1::Namespace;
use kube::Resource;
use serde::de::{DeserializeOwned, IgnoredAny};
use storage::{DataDir, KeyRange, Keyspace, RangeRequest, keyspace, open_database};
use volume_archive::{FrameReader, Outcome};

use crate::{Header, SnapshotError, directory, format::Metadata, restore::find_key};

/// The free space is checked after this many bytes of a keyspace.
const CHECK_BYTES: usize = 1 << 20;

/// A snapshot, and the location of its key.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    /// The snapshot.
    pub path: PathBuf,
    /// A key file with the snapshot's key. Defaults to the server's own.
    pub key_file: Option<PathBuf>,
    /// The directory of the server's state. It need not exist.
    pub server_dir: PathBuf,
}

/// The API objects of a snapshot.
pub struct Objects {
    keyspace: Keyspace,
    /// The quality of each volume's copy, by the name of its PV.
    pub(crate) volumes: BTreeMap<String, Outcome>,
}

/// The databases and key-value stores of one namespace in a snapshot.
pub struct GuestData {
    /// The snapshot's API objects.
    pub objects: Objects,
    replica: Replica,
    namespace: String,
    /// The namespace's UID in the snapshot. A namespace that was created again has another.
    uid: String,
}

impl SnapshotFile {
    /// Verifies the file, and returns a reader of what follows its metadata.
    pub(crate) fn open(&self) -> Result<(Header, Metadata<IgnoredAny>, impl Read + use<>), SnapshotError> {
        let mut reader = directory::open(&self.path)?;
        reader.verify()?;
        let header = reader.header.clone();
        let (metadata, content) = reader.decrypt(find_key(&header, self.key_file.as_deref(), &self.server_dir)?)?;
        Ok((header, metadata, content))
    }
}

impl Objects {
    /// Unpacks the objects into the empty directory `scratch`, which must outlive the result. This blocks.
    ///
    /// # Errors
    /// Fails if the snapshot is unusable, or `scratch` has too little space.
    pub fn unpack(file: &SnapshotFile, scratch: &Path) -> Result<Self, SnapshotError> {
        let (header, metadata, content) = file.open()?;
        Self::read(&header, &metadata, &mut limited(content, scratch), scratch)
    }

    fn read(
        header: &Header,
        metadata: &Metadata<IgnoredAny>,
        content: &mut impl Read,
        scratch: &Path,
    ) -> Result<Self, SnapshotError> {
        if header.store_format > DataDir::GUEST_FORMAT {
            return Err(SnapshotError::TooNew);
        }

        let mut volumes = BTreeMap::new();
        for name in &metadata.volumes {
            volumes.insert(name.clone(), FrameReader::new(&mut *content).finish()?);
        }
        Ok(Self { keyspace: install(content, &scratch.join("cluster"))?, volumes })
    }

    /// Returns the UID of a namespace. That of `kube-system` identifies the cluster, also across restores.
    ///
    /// # Errors
    /// Fails if the snapshot has no such namespace.
    pub fn namespace_uid(&self, name: &str) -> Result<String, SnapshotError> {
        let namespaces = self.list::<Namespace>()?.into_iter().map(|namespace| namespace.metadata);
        let uids = namespaces.filter_map(|metadata| metadata.name.zip(metadata.uid)).collect();
        select(uids, name, format!("namespace {name}"))
    }

    /// Lists the objects of a kind. Like the API server, it skips those that it cannot decode.
    pub(crate) fn list<K: Resource<DynamicType = ()> + DeserializeOwned>(&self) -> Result<Vec<K>, SnapshotError> {
        let range = KeyRange::prefix(apiserver::keys::prefix(&K::group(&()), &K::plural(&())));
        let kvs = self.keyspace.range(&RangeRequest::new(range))?.kvs;
        Ok(kvs.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
    }
}

impl GuestData {
    /// Unpacks the data into the empty directory `scratch`, which must outlive the result. All methods block.
    ///
    /// # Errors
    /// Fails if the snapshot is unusable or lacks the namespace, or if `scratch` has too little space.
    pub fn unpack(
        file: &SnapshotFile,
        scratch: &Path,
        namespace: &str,
        entropy: SharedEntropy,
    ) -> Result<Self, SnapshotError> {
        let (header, metadata, content) = file.open()?;
        let mut content = limited(content, scratch);
        let objects = Objects::read(&header, &metadata, &mut content, scratch)?;
        let uid = objects.namespace_uid(namespace)?;

        let guests = header.guest_revision.map(|_| install(&mut content, &scratch.join("guests"))).transpose()?;
        let keys = metadata.keyring()?;
        let replica = guest_store::replica_of_snapshot(objects.keyspace.clone(), guests, &keys, entropy)?;
        Ok(Self { objects, replica, namespace: namespace.to_owned(), uid })
    }

    /// Writes the database `APP/LABEL` to a new SQLite file, and returns its size.
    ///
    /// # Errors
    /// Fails if the snapshot has no such database, or the disk has no space for it and for the copy that an import makes.
    pub fn export_database(&self, name: &str, path: &Path) -> Result<u64, SnapshotError> {
        let sizes = sqlite_store::backup::databases(&self.replica, &self.uid)?;
        let size = select(sizes, name, format!("database {name} in namespace {}", self.namespace))?;

        let file = File::create_new(path).map_err(SnapshotError::file("create", path))?;
        let no_space = |source| SnapshotError::Scratch { path: path.to_owned(), source };
        check_space(path, size.saturating_mul(2)).map_err(no_space)?;
        sqlite_store::backup::export(&self.replica, &self.uid, name, |offset, data| {
            file.write_all_at(data, offset).map_err(no_space)
        })?;
        Ok(size)
    }

    /// Returns the keys of a key-value store.
    ///
    /// # Errors
    /// Fails if the snapshot has no key of that store.
    pub fn keys(&self, store: &str) -> Result<BTreeSet<String>, SnapshotError> {
        let stores = keyvalue::backup::buckets(&self.replica, &self.uid)?;
        select(stores, store, format!("key-value store {store} in namespace {}", self.namespace))
    }

    /// Returns the value of one of the [keys](Self::keys) of a store.
    ///
    /// # Errors
    /// Fails if it cannot be read or decrypted.
    pub fn value(&self, store: &str, key: &str) -> Result<Bytes, SnapshotError> {
        let value = keyvalue::backup::get(&self.replica, &self.uid, store, key)?;
        value.ok_or_else(|| SnapshotError::Corrupt(format!("key {key:?} has no value")))
    }
}

/// Returns the item called `name`, or an error that lists the others. `wanted` describes it for that error.
pub(crate) fn select<T>(mut items: BTreeMap<String, T>, name: &str, wanted: String) -> Result<T, SnapshotError> {
    items.remove(name).ok_or_else(|| SnapshotError::NotInSnapshot { wanted, found: items.into_keys().collect() })
}

/// Lists the items of a snapshot for an error message. Guests choose some of the names, so they are escaped.
pub(crate) fn summarize(names: &[String]) -> String {
    const SHOWN_MAX: usize = 20;
    let shown: Vec<_> = names.iter().take(SHOWN_MAX).map(|name| name.escape_debug().to_string()).collect();
    match names.len() {
        0 => "and no others".to_owned(),
        1..=SHOWN_MAX => format!("only {}", shown.join(", ")),
        count => format!("only {} and {} more", shown.join(", "), count - SHOWN_MAX),
    }
}

fn install(content: &mut impl Read, dir: &Path) -> Result<Keyspace, SnapshotError> {
    let keyspace = Keyspace::open(open_database(dir, &[])?)?;
    match keyspace.restore(content, |_, _| Ok(())) {
        Ok(()) => Ok(keyspace),
        Err(keyspace::SnapshotError::Transfer(source)) if source.kind() == io::ErrorKind::StorageFull => {
            Err(SnapshotError::Scratch { path: dir.to_owned(), source })
        }
        Err(error) => Err(error.into()),
    }
}

/// The scratch directory can share its disk with a server, whose reserve must stay free.
fn check_space(path: &Path, bytes: u64) -> io::Result<()> {
    Ok(DiskBudget::default().check(Writer::Snapshot, Space::of(path)?, bytes)?)
}

/// Returns a reader that fails once `scratch` has no space for what it reads.
fn limited(content: impl Read, scratch: &Path) -> impl Read {
    BufReader::with_capacity(CHECK_BYTES, SpaceCheckingReader { content, scratch })
}

struct SpaceCheckingReader<'a, R> {
    content: R,
    scratch: &'a Path,
}

impl<R: Read> Read for SpaceCheckingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check_space(self.scratch, buffer.len() as u64)?;
        self.content.read(buffer)
    }
}
