//! Image volumes. Each image is mounted below the container's directory and then treated like any other host path
//! volume.

use std::path::Path;

use cri::{labels, v1};
use images::IdMapping;
use mount_utils::subpath::subpath_host_path;
use tonic::Status;

use super::{Pods, image_status_error};

/// The subdirectory of the container's directory for these mounts.
const VOLUMES_DIR: &str = "volumes";

impl Pods {
    /// Mounts the image volumes of `config` below the container's `dir` and rewrites their host paths. They are
    /// unmounted with the container, and ID-mapped if `owners` is given.
    ///
    /// # Errors
    /// Fails if an image is missing or cannot be mounted.
    pub(super) fn mount_images(
        &self,
        dir: &Path,
        config: &mut v1::ContainerConfig,
        owners: Option<IdMapping<'_>>,
    ) -> Result<(), Status> {
        for (number, mount) in config.mounts.iter_mut().enumerate() {
            let Some(image) = mount.image.as_ref().filter(|image| !image.image.is_empty()) else { continue };
            let mount_dir = dir.join(VOLUMES_DIR).join(number.to_string());
            let files = self.images.mount_files(&image.image, &mount_dir, owners).map_err(|error| {
                let status = image_status_error(error);
                // The kubelet recognizes the failure by this prefix.
                Status::new(status.code(), format!("ImageVolumeMountFailed: {}", status.message()))
            })?;
            if files.starts_with(&mount_dir) {
                // The mount is ID-mapped already.
                (mount.uid_mappings, mount.gid_mappings) = Default::default();
            }

            // The subpath may be a symlink to a host file, so it must be resolved within the image.
            let subpath = image
                .annotations
                .get(labels::IMAGE_SUB_PATH)
                .map(|subpath| subpath_host_path(&files, Path::new(subpath)));
            mount.host_path = subpath.unwrap_or(files).to_string_lossy().into_owned();
            mount.readonly = true;
        }

        Ok(())
    }
}
