//! Upload sessions. They live in one server's memory, so a client that fails over starts the blob again.

use std::{collections::HashMap, sync::Arc, time::Duration};

use component_base::SharedEntropy;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::{
    blobs::{BlobStore, BlobWriter},
    error::Error,
    names::Name,
};

/// The maximum number of open uploads on one server.
pub const UPLOADS_MAX: usize = 256;
/// An upload expires this long after its last request.
pub const UPLOAD_TTL: Duration = Duration::from_secs(10 * 60);

/// An open upload. A request owns it while it runs, so a cancelled request discards the upload.
pub struct Upload {
    pub id: String,
    pub writer: BlobWriter,
    repository: Name,
    user: String,
    _permit: OwnedSemaphorePermit,
}

pub struct Uploads {
    /// The uploads between requests, each with its expiry time.
    idle: Mutex<HashMap<String, (Upload, Instant)>>,
    permits: Arc<Semaphore>,
    entropy: SharedEntropy,
}

impl Uploads {
    pub fn new(entropy: SharedEntropy) -> Self {
        Self { idle: Mutex::default(), permits: Arc::new(Semaphore::new(UPLOADS_MAX)), entropy }
    }

    /// Counts one upload against the limit until the permit is dropped.
    pub fn acquire(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.expire(Instant::now());
        self.permits.clone().try_acquire_owned().map_err(|_| Error::TooManyUploads)
    }

    pub async fn start(&self, blobs: &Arc<BlobStore>, repository: &Name, user: &str) -> Result<Upload, Error> {
        let permit = self.acquire()?;
        let (id, writer) = (self.entropy.uuid(), blobs.writer().await?);
        Ok(Upload { id, writer, repository: repository.clone(), user: user.to_owned(), _permit: permit })
    }

    /// Takes the upload that `user` started in `repository`.
    pub fn resume(&self, id: &str, repository: &Name, user: &str) -> Result<Upload, Error> {
        let mut idle = self.idle.lock();
        let is_own = idle.get(id).is_some_and(|(upload, _)| upload.repository == *repository && upload.user == user);
        is_own.then(|| idle.remove(id)).flatten().map(|(upload, _)| upload).ok_or(Error::UnknownUpload)
    }

    /// Keeps an upload for the client's next request.
    pub fn suspend(&self, upload: Upload) {
        self.idle.lock().insert(upload.id.clone(), (upload, Instant::now() + UPLOAD_TTL));
    }

    pub fn expire(&self, now: Instant) {
        self.idle.lock().retain(|_, (_, expires)| *expires > now);
    }
}
