//! Snapshots in S3. Each is one object, with the name and content of its file.

use std::{
    collections::BTreeMap,
    env,
    error::Error,
    fs::{self, File},
    io::{self, BufReader, Cursor, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use component_base::blocking;
use s3::{Client, Config, HostTransport, Location, Object};
use tokio::runtime::Handle;

use crate::{
    Entry, Header, Inventory, SnapshotError, directory,
    format::{HEAD_BYTES_MAX, Reader},
    retention,
};

/// The size of the ranges of a download.
const RANGE_BYTES: usize = 4 << 20;
/// Enough for 100,000 volumes.
const INVENTORY_BYTES_MAX: usize = 8 << 20;

/// An object, with its header or the reason that it has none.
type Listed = (Object, Result<Header, SnapshotError>);

/// A place for snapshots in S3.
#[derive(Debug, Clone)]
pub struct S3Settings {
    /// A prefix, or one snapshot.
    pub location: Location,
    /// A file with the `AWS_*` variables. Without it, they come from the environment.
    pub env_file: Option<PathBuf>,
}

/// The snapshots that [`S3Settings`] select.
pub struct Bucket {
    pub(crate) client: Client,
    /// Set if the location is one snapshot.
    name: Option<String>,
}

/// A snapshot that has been downloaded.
#[derive(Debug)]
pub struct Download {
    /// Its `s3://` URL.
    pub url: String,
    /// The reasons that the user may prefer another snapshot.
    pub warnings: Vec<String>,
}

impl S3Settings {
    /// Returns whether the location is one snapshot instead of a prefix.
    pub fn is_snapshot(&self) -> bool {
        self.location.split_last().is_some_and(|(_, name)| directory::is_snapshot(name.as_ref()))
    }

    /// Reads the credentials and CAs. This blocks, and sends no request.
    pub fn open(&self) -> Result<Bucket, SnapshotError> {
        let (prefix, name) = match self.location.split_last().filter(|_| self.is_snapshot()) {
            Some((prefix, name)) => (prefix, Some(name.to_owned())),
            None => (self.location.clone(), None),
        };

        let origin = self.env_file.as_ref().map_or("the environment".to_owned(), |path| path.display().to_string());
        let client = self.client(prefix).map_err(|source| SnapshotError::S3Config { origin, source })?;
        Ok(Bucket { client, name })
    }

    fn client(&self, prefix: Location) -> Result<Client, Box<dyn Error + Send + Sync>> {
        let file = self.env_file.as_deref().map(fs_utils::env_file::read).transpose()?.map(BTreeMap::from_iter);
        let lookup = |name: &str| file.as_ref().map_or_else(|| env::var(name).ok(), |file| file.get(name).cloned());

        let ca_pem = match lookup("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) {
            Some(path) => fs::read(&path).map_err(SnapshotError::file("read", path.as_ref()))?,
            None => Vec::new(),
        };
        let config = Config::new(prefix, lookup)?;
        let transport = HostTransport::new(&ca_pem)?;
        Ok(Client::new(config, transport))
    }
}

impl Bucket {
    /// Lists the snapshots from oldest to newest, with URLs as their paths. `verify` reads each in full to compare its
    /// checksum.
    pub async fn list(&self, verify: bool) -> Result<Vec<Entry>, SnapshotError> {
        let mut entries = Vec::new();
        for (object, mut header) in self.headers("").await? {
            if verify && !matches!(header, Err(SnapshotError::Archived)) {
                let reader = ObjectReader { client: self.client.clone(), object: object.clone(), offset: 0 };
                header = blocking::run(|| reader.verify()).await;
            }
            entries.push(self.entry((object, header)).await?);
        }
        Ok(entries)
    }

    /// Copies the newest snapshot to `out`.
    ///
    /// # Errors
    /// Also fails if the newest is archived or unreadable, or if it is unclear which that is, as when a later release wrote one of
    /// them.
    pub async fn download_newest(&self, out: &mut (dyn Write + Send)) -> Result<Download, SnapshotError> {
        let mut snapshots = self.headers("").await?;
        let index = self.find_newest(&snapshots)?;
        let (object, header) = snapshots.remove(index);
        let header = header?;
        for offset in (0..object.size).step_by(RANGE_BYTES) {
            out.write_all(&self.client.read(&object, offset, RANGE_BYTES).await?)?;
        }

        let url = self.url(&object.name);
        let unknown = snapshots.iter().filter(|(other, _)| !header.follows(&other.name));
        let mut warnings: Vec<_> = unknown
            .filter_map(|(other, header)| {
                Some(format!("skipped {}: {}", self.url(&other.name), header.as_ref().err()?))
            })
            .collect();

        if retention::inventory_name(&object.name).is_some() {
            let mut entries = Vec::new();
            for snapshot in snapshots.into_iter().chain([(object, Ok(header))]) {
                entries.push(self.entry(snapshot).await?);
            }
            warnings.extend(directory::volume_warnings(&entries));
        }
        Ok(Download { url, warnings })
    }

    /// Returns the index of the newest snapshot. Its header is an error only if all are.
    fn find_newest(&self, snapshots: &[Listed]) -> Result<usize, SnapshotError> {
        if snapshots.iter().any(|(_, header)| matches!(header, Err(SnapshotError::TooNew))) {
            return Err(SnapshotError::TooNew);
        }

        let mut readable =
            snapshots.iter().enumerate().filter_map(|(index, it)| Some((index, &it.0, it.1.as_ref().ok()?)));
        let Some((index, object, newest)) = readable.next_back() else {
            return match snapshots.last() {
                None => Err(SnapshotError::NotFound(self.url(self.name.as_deref().unwrap_or_default()))),
                Some((object, Err(SnapshotError::Archived))) if self.name.is_none() => {
                    Err(SnapshotError::NewestArchived(self.url(&object.name)))
                }
                Some(_) => Ok(snapshots.len() - 1),
            };
        };

        if let Some((_, later, _)) = readable.rfind(|(_, _, header)| newest.predates(header.created)) {
            return Err(SnapshotError::Ambiguous {
                by_revision: self.url(&object.name),
                by_time: self.url(&later.name),
            });
        }

        let is_newer = |other: &Object| match directory::parse_file_name(&other.name) {
            Some((revision, created)) => {
                (revision, created) > (newest.revision, newest.created) || newest.predates(created)
            }
            None => other.modified > object.modified,
        };
        let mut unreadable = snapshots.iter().filter_map(|(other, header)| Some((other, header.as_ref().err()?)));
        match unreadable.rfind(|(other, _)| is_newer(other)) {
            Some((other, SnapshotError::Archived)) => Err(SnapshotError::NewestArchived(self.url(&other.name))),
            Some((other, cause)) => Err(SnapshotError::NewestUnreadable {
                unreadable: self.url(&other.name),
                cause: cause.to_string(),
                readable: self.url(&object.name),
            }),
            None => Ok(index),
        }
    }

    /// Checks that the bucket is accessible, and returns the snapshot that [`Self::upload`] would replace.
    pub async fn find_conflict(&self) -> Result<Option<String>, SnapshotError> {
        let existing = self.objects("").await?.pop().filter(|_| self.name.is_some());
        Ok(existing.map(|object| self.url(&object.name)))
    }

    /// Uploads a snapshot that an operator has saved, and returns its URL.
    pub async fn upload(&self, path: &Path, header: &Header) -> Result<String, SnapshotError> {
        let existing = self.objects(directory::MANUAL_PREFIX).await?;
        let exists = |name: &str| existing.iter().any(|object| object.name == name);
        let name = self.name.clone().unwrap_or_else(|| directory::manual_name(header, exists));

        self.client.put_file(&name, &File::open(path).map_err(SnapshotError::file("open", path))?).await?;
        Ok(self.url(&name))
    }

    /// Waits until each [`Self::upload`] that was dropped has deleted its parts.
    pub async fn wait_for_aborts(&self) {
        self.client.wait_for_aborts().await;
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}{name}", self.client.location())
    }

    /// Returns the snapshots whose names start with `prefix`, from oldest to newest. Those of unknown age are first.
    pub(crate) async fn headers(&self, prefix: &str) -> Result<Vec<Listed>, s3::Error> {
        let mut snapshots = Vec::new();
        for object in self.objects(prefix).await? {
            match self.client.read(&object, 0, HEAD_BYTES_MAX).await {
                // Its server's retention has deleted it since the listing.
                Err(error) if error.is_not_found() => {}
                Err(error) if error.is_archived() => snapshots.push((object, Err(SnapshotError::Archived))),
                head => snapshots.push((object, Reader::open(Cursor::new(head?)).map(|reader| reader.header))),
            }
        }

        snapshots.sort_by_cached_key(|(object, header)| match header {
            Ok(header) => Some(header.order()),
            Err(SnapshotError::Archived) => {
                directory::parse_file_name(&object.name).map(|(revision, created)| (revision, 0, created))
            }
            Err(_) => None,
        });
        Ok(snapshots)
    }

    /// Returns the content of a snapshot's inventory file, unless it has none or that is archived.
    pub(crate) async fn read_inventory(&self, snapshot: &str) -> Result<Option<Bytes>, s3::Error> {
        let Some(name) = retention::inventory_name(snapshot) else { return Ok(None) };
        let Some(object) = self.client.head(&name).await? else { return Ok(None) };
        match self.client.read(&object, 0, INVENTORY_BYTES_MAX).await {
            Err(error) if error.is_archived() || error.is_not_found() => Ok(None),
            json => json.map(Some),
        }
    }

    async fn entry(&self, (object, header): Listed) -> Result<Entry, s3::Error> {
        let inventory = self.read_inventory(&object.name).await?.and_then(|json| Inventory::parse(&json));
        Ok(Entry { path: self.url(&object.name).into(), size: object.size, header, inventory })
    }

    /// Longer prefixes are left out, because they may belong to other clusters.
    pub(crate) async fn objects(&self, prefix: &str) -> Result<Vec<Object>, s3::Error> {
        let is_selected = |Object { name, .. }: &Object| match &self.name {
            Some(selected) => name == selected,
            None => directory::is_snapshot(name.as_ref()) && !name.contains('/'),
        };

        let mut objects = Vec::new();
        let mut token = None;
        loop {
            let page = self.client.list(self.name.as_deref().unwrap_or(prefix), token).await?;
            objects.extend(page.objects.into_iter().filter(is_selected));
            token = page.next;
            if token.is_none() {
                return Ok(objects);
            }
        }
    }
}

/// Reads an object on one of tokio's blocking threads.
struct ObjectReader {
    client: Client,
    object: Object,
    offset: u64,
}

impl ObjectReader {
    fn verify(self) -> Result<Header, SnapshotError> {
        let mut reader = Reader::open(BufReader::with_capacity(RANGE_BYTES, self))?;
        reader.verify()?;
        Ok(reader.header)
    }
}

impl Read for ObjectReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let reading = self.client.read(&self.object, self.offset, buffer.len());
        let bytes = Handle::current().block_on(reading).map_err(io::Error::other)?;
        self.offset += bytes.len() as u64;
        bytes.as_ref().read(buffer)
    }
}

impl Seek for ObjectReader {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.offset = match position {
            SeekFrom::Start(offset) => offset,
            SeekFrom::End(delta) => self.object.size.saturating_add_signed(delta),
            SeekFrom::Current(delta) => self.offset.saturating_add_signed(delta),
        };
        Ok(self.offset)
    }
}
