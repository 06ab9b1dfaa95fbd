//! The S3 backend.
//!
//! ```text
//!   PREFIX/CONTAINER/OBJECT          the object's name is not encoded, so other S3 clients can use it
//!   PREFIX/.containers/CONTAINER     an empty marker, by which a container exists without objects
//! ```

use std::{io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Request, Response};
use s3::{Client, Object};

use super::{
    Error,
    backend::{Backend, Content, ObjectInfo},
    files::UploadFile,
    names::Name,
};
use crate::{Host, charge::Charge};

const MARKERS_PREFIX: &str = ".containers/";
const CONCURRENT_DELETES: usize = 8;

pub(super) struct BucketBackend {
    pub(super) client: Client,
    pub(super) host: Arc<dyn Host>,
}

/// Uses the Pod's IP, DNS, CAs and NetworkPolicy.
pub(super) struct PodTransport(pub(super) Arc<dyn Host>);

#[async_trait]
impl s3::Transport for PodTransport {
    async fn fetch(&self, request: Request<Bytes>, limit: usize) -> io::Result<Response<Bytes>> {
        self.0.fetch(request, limit).await
    }
}

#[async_trait]
impl Backend for BucketBackend {
    async fn create_container(&self, container: Name) -> Result<(), Error> {
        if self.client.head(&marker(&container)).await?.is_none() {
            self.client.put(&marker(&container), Bytes::new()).await?;
        }
        Ok(())
    }

    async fn container_created_at(&self, container: Name) -> Result<u64, Error> {
        if let Some(marker) = self.client.head(&marker(&container)).await? {
            return Ok(written_at(&marker));
        }

        // Other clients write no marker.
        let page = self.client.list(&key(&container, ""), None).await?;
        page.objects.iter().map(written_at).min().ok_or(Error::NoSuchContainer(container.name))
    }

    async fn delete_container(&self, container: Name) -> Result<(), Error> {
        self.clear(container.clone()).await?;
        Ok(self.client.delete(&marker(&container)).await?)
    }

    async fn clear(&self, container: Name) -> Result<(), Error> {
        let (objects, _charge) = self.list(container.clone()).await?;
        self.delete_objects(container, objects).await
    }

    async fn list(&self, container: Name) -> Result<(Vec<String>, Charge), Error> {
        let prefix = key(&container, "");
        let mut names = Vec::new();
        let mut charge = Charge::new(&self.host);
        let mut token = None;
        loop {
            let page = self.client.list(&prefix, token).await?;
            for name in page.objects.iter().filter_map(|object| object.name.strip_prefix(&prefix)) {
                charge.add_string(name)?;
                names.push(name.to_owned());
            }

            token = page.next;
            if token.is_none() {
                names.sort_unstable();
                return Ok((names, charge));
            }
        }
    }

    async fn open_object(&self, container: Name, object: Name) -> Result<(Content, ObjectInfo), Error> {
        let object = self.client.head(&key(&container, &object.name)).await?.ok_or(Error::NoSuchObject(object.name))?;
        let info = ObjectInfo { size: object.size, written_at: written_at(&object) };
        Ok((Content::S3(self.client.clone(), object), info))
    }

    async fn delete_objects(&self, container: Name, objects: Vec<String>) -> Result<(), Error> {
        let container = &container;
        let delete = |object: String| async move { self.client.delete(&key(container, &object)).await };
        Ok(stream::iter(objects).map(Ok).try_for_each_concurrent(CONCURRENT_DELETES, delete).await?)
    }

    async fn copy_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error> {
        // S3 rejects a copy of an object onto itself.
        if from == to {
            return self.open_object(from.0, from.1).await.map(drop);
        }

        self.container_created_at(to.0.clone()).await?;
        match self.client.copy(&key(&from.0, &from.1.name), &key(&to.0, &to.1.name)).await {
            Err(error) if error.is_not_found() => Err(Error::NoSuchObject(from.1.name)),
            copied => Ok(copied?),
        }
    }

    async fn move_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error> {
        self.copy_object(from.clone(), to.clone()).await?;
        if from != to {
            self.client.delete(&key(&from.0, &from.1.name)).await?;
        }
        Ok(())
    }

    async fn commit(&self, upload: UploadFile, (container, object): (Name, Name)) -> Result<(), Error> {
        let _part = Charge::of(&self.host, s3::part_bytes(upload.file().metadata()?.len()) as usize)?;
        Ok(self.client.put_file(&key(&container, &object.name), upload.file()).await?)
    }
}

fn key(container: &Name, object: &str) -> String {
    format!("{}/{object}", container.file_name)
}

fn marker(container: &Name) -> String {
    format!("{MARKERS_PREFIX}{}", container.file_name)
}

fn written_at(object: &Object) -> u64 {
    object.modified.as_second().try_into().unwrap_or(0)
}
