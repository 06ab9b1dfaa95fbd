//! Keeps images from being removed while a container uses them or is being created from them.

use std::sync::Arc;

use cri::v1;
use images::ImageError;

use super::{Lifecycle, Pods};

/// Protects the images of a container that is being created. Drop it once the container is in the table or creation has
/// failed.
pub(super) struct ImageGuard {
    pods: Arc<Pods>,
    container: String,
}

impl Drop for ImageGuard {
    fn drop(&mut self) {
        self.pods.creating.lock().remove(&self.container);
    }
}

impl Pods {
    /// Marks the images in `config` as used by the container `id`. To avoid a race, resolve the images only after this
    /// call.
    pub(super) fn protect_images(self: &Arc<Self>, id: &str, config: &v1::ContainerConfig) -> ImageGuard {
        let volumes = config.mounts.iter().filter_map(|mount| mount.image.as_ref());
        let images = config.image.iter().chain(volumes).filter_map(|image| self.images.status(&image.image));
        let images = images.map(|record| record.id.to_string()).collect();
        self.creating.lock().insert(id.to_owned(), images);
        ImageGuard { pods: self.clone(), container: id.to_owned() }
    }

    /// Removes an image unless it is in use.
    ///
    /// # Errors
    /// Fails if a container uses the image, or on an I/O error.
    pub fn remove_image(&self, name: &str) -> Result<(), ImageError> {
        self.images.remove(name, |record| self.user_of_image(&record.id.to_string()))
    }

    /// Returns a container that has not exited and uses the image, as its root or as a volume.
    fn user_of_image(&self, image_id: &str) -> Option<String> {
        // Check pending containers first, because they move from there to the table.
        let mut users: Vec<String> = {
            let creating = self.creating.lock();
            let users = creating.iter().filter(|(_, images)| images.iter().any(|image| image == image_id));
            users.map(|(container, _)| container.clone()).collect()
        };

        let table = self.table.lock();
        let created = table
            .containers
            .values()
            .filter(|container| container.record.images.iter().any(|image| **image == *image_id));
        users.extend(
            created
                .filter(|user| !matches!(*user.state.lock(), Lifecycle::Exited { .. }))
                .map(|user| user.id().to_owned()),
        );
        users.into_iter().next()
    }
}
