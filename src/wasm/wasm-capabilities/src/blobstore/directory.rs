//! The backend for a directory, which runs the operations of [`Files`] on blocking threads.

use std::sync::Arc;

use async_trait::async_trait;

use super::{
    Error,
    backend::{Backend, Content, ObjectInfo},
    files::{Files, UploadFile},
    names::Name,
};
use crate::charge::Charge;

pub(super) struct DirectoryBackend(pub(super) Arc<Files>);

#[async_trait]
impl Backend for DirectoryBackend {
    async fn create_container(&self, container: Name) -> Result<(), Error> {
        self.0.run(move |files| files.create_container(&container)).await
    }

    async fn container_created_at(&self, container: Name) -> Result<u64, Error> {
        self.0.run(move |files| files.container_created_at(&container)).await
    }

    async fn delete_container(&self, container: Name) -> Result<(), Error> {
        self.0.run(move |files| files.delete_container(&container)).await
    }

    async fn clear(&self, container: Name) -> Result<(), Error> {
        self.0.run(move |files| files.clear(&container)).await
    }

    async fn list(&self, container: Name) -> Result<(Vec<String>, Charge), Error> {
        self.0.run(move |files| files.list(&container)).await
    }

    async fn open_object(&self, container: Name, object: Name) -> Result<(Content, ObjectInfo), Error> {
        let (file, info) = self.0.run(move |files| files.open_object(&container, &object)).await?;
        Ok((Content::File(file.into()), info))
    }

    async fn delete_objects(&self, container: Name, objects: Vec<String>) -> Result<(), Error> {
        self.0.run(move |files| files.delete_objects(&container, objects)).await
    }

    async fn copy_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error> {
        self.0.run(move |files| files.copy_object(&from, &to)).await
    }

    async fn move_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error> {
        self.0.run(move |files| files.move_object(&from, &to)).await
    }

    async fn commit(&self, upload: UploadFile, to: (Name, Name)) -> Result<(), Error> {
        self.0.run(move |files| files.commit(upload, &to)).await
    }
}
