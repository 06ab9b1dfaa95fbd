//! Uploads of files. The object appears only when all of its parts have arrived.

use std::{fs::File, os::unix::fs::FileExt};

use bytes::Bytes;
use rusty_s3::actions::CreateMultipartUpload;
use serde::{Deserialize, Serialize};
use tokio::{runtime::Handle, task::spawn_blocking};

use crate::{Client, Error, client::Expect, xml::in_aws_namespace};

// The limits of S3.
const PART_BYTES_MIN: u64 = 5 << 20;
const PARTS_MAX: u64 = 10_000;

/// The progress of a multipart upload, with which another process can resume it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The object's name.
    pub name: String,
    id: String,
    size: u64,
    /// One for each part that has arrived.
    etags: Vec<String>,
}

/// Returns the size of the buffer that the upload of `size` bytes needs.
pub fn part_bytes(size: u64) -> u64 {
    size.div_ceil(PARTS_MAX).max(PART_BYTES_MIN).min(size)
}

impl Client {
    /// Uploads a whole file. If that fails or the future is dropped, the upload is aborted.
    pub async fn put_file(&self, name: &str, file: &File) -> Result<(), Error> {
        let size = file.metadata().map_err(Error::File)?.len();
        if size <= PART_BYTES_MIN {
            return self.put(name, read(file, 0, size).await?).await;
        }

        let mut upload = self.start_upload(name, size).await?;
        let mut guard = AbortOnDrop(Some((self.clone(), upload.clone())));
        let sent = async {
            while !self.advance_upload(&mut upload, file).await? {}
            Ok(())
        };
        let sent = sent.await;

        if sent.is_err() {
            // If this fails too, only the bucket's lifecycle rules delete the parts.
            let _ = self.abort_upload(&upload).await;
        }
        guard.0 = None;
        sent
    }

    /// Waits until the uploads of all dropped calls of [`Self::put_file`] are aborted. A process calls this before it exits.
    pub async fn wait_for_aborts(&self) {
        self.aborts.wait().await;
    }

    /// Starts the upload of `size` bytes, which must not be 0. The server stores its parts until it is complete or aborted.
    pub async fn start_upload(&self, name: &str, size: u64) -> Result<Upload, Error> {
        let key = self.key(name)?;
        let response =
            self.call(self.config.bucket.create_multipart_upload(Some(&self.config.credentials), &key)).await?;
        let created = in_aws_namespace(response.body(), "InitiateMultipartUploadResult")
            .and_then(|xml| CreateMultipartUpload::parse_response(&xml).ok());
        let id = created.ok_or(Error::Malformed("an upload ID"))?.upload_id().to_owned();
        Ok(Upload { name: name.to_owned(), id, size, etags: Vec::new() })
    }

    /// Sends the next part of `file`. If none is left, completes the upload and returns true.
    pub async fn advance_upload(&self, upload: &mut Upload, file: &File) -> Result<bool, Error> {
        let key = self.key(&upload.name)?;
        let bucket = &self.config.bucket;
        let credentials = Some(&self.config.credentials);
        let offset = part_bytes(upload.size) * upload.etags.len() as u64;

        if offset >= upload.size {
            let etags: Vec<&str> = upload.etags.iter().map(String::as_str).collect();
            let action = bucket.complete_multipart_upload(credentials, &key, &upload.id, etags.into_iter());
            let body = action.clone().body();
            self.transfer(action, body.into(), Expect::Stored).await?;
            return Ok(true);
        }

        let data = read(file, offset, part_bytes(upload.size).min(upload.size - offset)).await?;
        let number = upload.etags.len() as u16 + 1;
        let etag = self.send_data(bucket.upload_part(credentials, &key, number, &upload.id), data).await?;
        upload.etags.push(etag);
        Ok(false)
    }

    /// Deletes the parts of an incomplete upload.
    pub async fn abort_upload(&self, upload: &Upload) -> Result<(), Error> {
        let key = self.key(&upload.name)?;
        self.call(self.config.bucket.abort_multipart_upload(Some(&self.config.credentials), &key, &upload.id)).await?;
        Ok(())
    }
}

struct AbortOnDrop(Option<(Client, Upload)>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some((client, upload)) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            let aborts = client.aborts.clone();
            aborts.spawn_on(async move { client.abort_upload(&upload).await }, &runtime);
        }
    }
}

async fn read(file: &File, offset: u64, length: u64) -> Result<Bytes, Error> {
    let file = file.try_clone().map_err(Error::File)?;
    let reading = spawn_blocking(move || {
        let mut data = vec![0; length as usize];
        file.read_exact_at(&mut data, offset)?;
        Ok(data.into())
    });
    reading.await.unwrap_or_else(|error| Err(error.into())).map_err(Error::File)
}
