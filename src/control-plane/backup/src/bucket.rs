//! Snapshots in S3. Each is one object, with the name and content of its file.

use std::{
    env,
    error::Error,
    fs::{self, File},
    io::{self, BufReader, Cursor, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use jiff::SignedDuration;
use s3::{Client, Config, HostTransport, Location, Object};
use tokio::{runtime::Handle, task::spawn_blocking};

use crate::{
    Entry, Header, SnapshotError, directory, env_file,
    format::{HEAD_BYTES_MAX, Reader},
};

/// The size of the ranges of a download.
const RANGE_BYTES: usize = 4 << 20;
/// The tolerated difference between the clocks of a cluster's servers.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(1);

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
        let text = self.env_file.as_deref().map(fs_utils::text::read).transpose()?;
        let file = text.as_deref().map(env_file::parse).transpose()?;
        let lookup = |name: &str| file.as_ref().map_or_else(|| env::var(name).ok(), |file| file.get(name).cloned());

        let ca_pem = match lookup("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) {
            Some(path) => fs::read(&path).map_err(SnapshotError::file("read", path.as_ref()))?,
            None => Vec::new(),
        };
        let config = Config::new(prefix, lookup)?;
        let transport = HostTransport::new(&config, &ca_pem)?;
        Ok(Client::new(config, transport))
    }
}

impl Bucket {
    /// Lists the snapshots from oldest to newest, with URLs as their paths. `verify` reads each in full to compare its checksum.
    pub async fn list(&self, verify: bool) -> Result<Vec<Entry>, SnapshotError> {
        let mut entries = Vec::new();
        for (object, mut header) in self.headers("").await? {
            if verify {
                let reader = ObjectReader { client: self.client.clone(), object: object.clone(), offset: 0 };
                header = spawn_blocking(|| reader.verify()).await.map_err(io::Error::other)?;
            }
            entries.push(Entry { path: self.url(&object.name).into(), size: object.size, header });
        }
        Ok(entries)
    }

    /// Copies the newest snapshot to `out`, and returns its URL.
    ///
    /// # Errors
    /// Also fails if it is unclear which is the newest, as when a later release wrote one of them.
    pub async fn download_newest(&self, out: &mut (dyn Write + Send)) -> Result<String, SnapshotError> {
        let mut snapshots = self.headers("").await?;
        if snapshots.iter().any(|(_, header)| matches!(header, Err(SnapshotError::TooNew))) {
            return Err(SnapshotError::TooNew);
        }
        let not_found = || SnapshotError::NotFound(self.url(self.name.as_deref().unwrap_or_default()));
        let (object, header) = snapshots.pop().ok_or_else(not_found)?;
        let created = header?.created;

        // A restore raises the revision. So the snapshots of a rehearsal sort after all that the real cluster saves later.
        let is_later = |header: &Header| header.created.duration_since(created) > CLOCK_SKEW_MAX;
        if let Some((later, _)) = snapshots.iter().rfind(|(_, header)| header.as_ref().is_ok_and(is_later)) {
            return Err(SnapshotError::Ambiguous {
                by_revision: self.url(&object.name),
                by_time: self.url(&later.name),
            });
        }

        for offset in (0..object.size).step_by(RANGE_BYTES) {
            out.write_all(&self.client.read(&object, offset, RANGE_BYTES).await?)?;
        }
        Ok(self.url(&object.name))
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

    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}{name}", self.client.location())
    }

    /// Returns the snapshots whose names start with `prefix`, from oldest to newest.
    pub(crate) async fn headers(
        &self,
        prefix: &str,
    ) -> Result<Vec<(Object, Result<Header, SnapshotError>)>, s3::Error> {
        let mut snapshots = Vec::new();
        for object in self.objects(prefix).await? {
            match self.client.read(&object, 0, HEAD_BYTES_MAX).await {
                // Its server's retention has deleted it since the listing.
                Err(error) if error.is_not_found() => {}
                head => snapshots.push((object, Reader::open(Cursor::new(head?)).map(|reader| reader.header))),
            }
        }
        snapshots.sort_by_key(|(_, header)| header.as_ref().ok().map(Header::order));
        Ok(snapshots)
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
