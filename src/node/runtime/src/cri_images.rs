//! The CRI `ImageService`, backed by the image store.

use std::{collections::HashMap, path::Path, sync::Arc};

use cri::{
    PullProgress, labels,
    v1::{self, image_service_server::ImageService},
};
use fs_utils::DiskUsage;
use images::{Credentials, ImageRecord, Layout, Phase, Registries, Store};
use runtime_ipc::image_signature::REJECTED;
use tonic::{Request, Response, Status};

use crate::pods::{Pods, image_status_error};

/// The UID reported for a Wasm image that specifies no user.
const NOBODY: &str = "65534";

/// The `ImageService` implementation.
#[derive(Clone)]
pub struct CriImages {
    /// Owns the image store and knows which images are in use.
    pub pods: Arc<Pods>,
    /// Registry settings for pulls.
    pub registries: Arc<Registries>,
}

type RpcResult<T> = Result<Response<T>, Status>;

#[async_trait::async_trait]
impl ImageService for CriImages {
    async fn list_images(&self, request: Request<v1::ListImagesRequest>) -> RpcResult<v1::ListImagesResponse> {
        let requested = request.into_inner().filter.and_then(|filter| filter.image).map(|image| image.image);
        let store = &self.pods.images;
        let records = match requested.filter(|name| !name.is_empty()) {
            Some(name) => store.status(&name).into_iter().collect(),
            None => store.list(),
        };
        Ok(Response::new(v1::ListImagesResponse { images: records.iter().map(image).collect() }))
    }

    async fn image_status(&self, request: Request<v1::ImageStatusRequest>) -> RpcResult<v1::ImageStatusResponse> {
        let v1::ImageStatusRequest { image: requested, verbose } = request.into_inner();
        let name = image_name(requested)?;
        let (record, damage) = self.pods.images.usable(&name).map(|image| (image.record, image.damage)).unzip();
        let mut info = HashMap::new();
        if let Some(record) = record.as_ref().filter(|_| verbose) {
            let text = serde_json::to_string(record).map_err(|error| Status::internal(error.to_string()))?;
            info.insert("info".to_owned(), text);
        }

        if let Some((phase, done, total)) = self.pods.images.progress(&name).filter(|_| verbose) {
            let progress = match phase {
                Phase::Downloading => PullProgress::Downloading { done, total },
                Phase::Compiling => PullProgress::Compiling { done, total },
            };
            info.insert(labels::PULL_PROGRESS.to_owned(), progress.encode());
        } else if let Some(record) = record.clone().filter(|record| verbose && record.layout != Layout::Linux) {
            info.insert(labels::IMAGE_INTERFACES.to_owned(), interfaces(self.pods.images.clone(), record).await?);
        }

        let image = record.map(|record| {
            let rejection = self.pods.images.verify(&name, &record).err().map(|error| (REJECTED, error.to_string()));
            let damage = damage.flatten().map(|damage| (labels::IMAGE_DAMAGE, damage));
            let spec = rejection.or(damage).map(|(key, problem)| v1::ImageSpec {
                image: record.id.to_string(),
                annotations: [(key.to_owned(), problem)].into(),
                ..Default::default()
            });
            v1::Image { spec, ..image(&record) }
        });
        Ok(Response::new(v1::ImageStatusResponse { image, info }))
    }

    async fn pull_image(&self, request: Request<v1::PullImageRequest>) -> RpcResult<v1::PullImageResponse> {
        let v1::PullImageRequest { image: requested, auth, .. } = request.into_inner();
        let credentials = auth.map(credentials).transpose()?.flatten();
        let pulled = self.pods.images.pull(&image_name(requested)?, credentials, &self.registries).await;
        Ok(Response::new(v1::PullImageResponse { image_ref: pulled.map_err(image_status_error)?.id.to_string() }))
    }

    async fn remove_image(&self, request: Request<v1::RemoveImageRequest>) -> RpcResult<v1::RemoveImageResponse> {
        let name = image_name(request.into_inner().image)?;
        let pods = self.pods.clone();
        // Removing a Linux image's layers can be slow.
        let removed = tokio::task::spawn_blocking(move || pods.remove_image(&name)).await;
        removed.map_err(|error| Status::internal(error.to_string()))?.map_err(image_status_error)?;
        Ok(Response::new(v1::RemoveImageResponse {}))
    }

    async fn image_fs_info(&self, _: Request<v1::ImageFsInfoRequest>) -> RpcResult<v1::ImageFsInfoResponse> {
        let pods = self.pods.clone();
        let measure = move || {
            let images = filesystem(pods.images.root(), pods.images.usage(), pods.now());
            let containers = filesystem(pods.dir(), DiskUsage::measure(pods.dir()), pods.now());
            v1::ImageFsInfoResponse { image_filesystems: vec![images], container_filesystems: vec![containers] }
        };
        let measured = tokio::task::spawn_blocking(measure).await;
        measured.map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }
}

/// Returns the value of [`labels::IMAGE_INTERFACES`].
async fn interfaces(store: Arc<Store>, record: ImageRecord) -> Result<String, Status> {
    let read = tokio::task::spawn_blocking(move || store.interfaces(&record)).await;
    let interfaces = read.map_err(|error| Status::internal(error.to_string()))?.map_err(image_status_error)?;
    serde_json::to_string(&interfaces).map_err(|error| Status::internal(error.to_string()))
}

fn image_name(image: Option<v1::ImageSpec>) -> Result<String, Status> {
    let name = image.map(|image| image.image).unwrap_or_default();
    if name.is_empty() { Err(Status::invalid_argument("the request has no image name")) } else { Ok(name) }
}

fn image(record: &ImageRecord) -> v1::Image {
    // `USER[:GROUP]`. Anything that is not a valid UID is reported as a name, so that a kubelet enforcing
    // `runAsNonRoot` rejects it and nothing truncates it to another UID.
    let user = record.user.split(':').next().unwrap_or_default();

    // A Wasm guest has no UID. Reporting `nobody` lets it pass `runAsNonRoot`.
    let user = if user.is_empty() && record.layout != Layout::Linux { NOBODY } else { user };
    let uid = user.parse::<u32>().ok().map(|value| v1::Int64Value { value: value.into() });
    v1::Image {
        id: record.id.to_string(),
        repo_tags: record.tags.iter().cloned().collect(),
        repo_digests: record.digests.iter().cloned().collect(),
        size: record.size,
        username: if uid.is_none() { user.to_owned() } else { String::new() },
        uid,
        spec: None,
        pinned: record.is_pinned(),
    }
}

/// Converts the disk usage of `dir` to its CRI form.
pub(crate) fn filesystem(dir: &Path, usage: DiskUsage, timestamp: i64) -> v1::FilesystemUsage {
    v1::FilesystemUsage {
        timestamp,
        fs_id: Some(v1::FilesystemIdentifier { mountpoint: dir.to_string_lossy().into_owned() }),
        used_bytes: Some(v1::UInt64Value { value: usage.bytes }),
        inodes_used: Some(v1::UInt64Value { value: usage.inodes }),
    }
}

/// Extracts the credentials of a pull request. `None` means anonymous.
fn credentials(auth: v1::AuthConfig) -> Result<Option<Credentials>, Status> {
    if !auth.registry_token.is_empty() {
        return Ok(Some(Credentials::Bearer(auth.registry_token)));
    }
    Credentials::from_docker(auth.username, auth.password, &auth.auth, auth.identity_token)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::*;

    #[test]
    fn image_user_is_uid_only_if_in_range() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let reported = |user: &str| {
            let record = serde_json::json!({
                "id": digest, "tags": [], "digests": [], "size": 1, "layout": "Linux", "blobs": [], "since": 0, "user": user,
            });
            let image = image(&serde_json::from_value(record).expect("a record"));
            (image.uid.map(|uid| uid.value), image.username)
        };

        for (user, uid, name) in [
            ("", None, ""),
            ("0", Some(0), ""),
            ("1000:1000", Some(1000), ""),
            ("www-data:www-data", None, "www-data"),
            ("4294967296", None, "4294967296"),
            ("-1", None, "-1"),
            ("0x0", None, "0x0"),
        ] {
            assert_eq!(reported(user), (uid, name.to_owned()), "{user}");
        }
    }

    #[test]
    fn all_docker_credential_forms_are_parsed() {
        let basic = |username: &str, password: &str| {
            Ok(Some(Credentials::Basic { username: username.to_owned(), password: password.to_owned() }))
        };
        let parse = |auth| credentials(auth).map_err(|status| status.code());
        let auth = v1::AuthConfig::default();
        assert_eq!(parse(auth.clone()), Ok(None));
        assert_eq!(
            parse(v1::AuthConfig { username: "u".into(), password: "p:q".into(), ..auth.clone() }),
            basic("u", "p:q")
        );

        assert_eq!(parse(v1::AuthConfig { auth: STANDARD.encode("u:p:q"), ..auth.clone() }), basic("u", "p:q"));
        assert_eq!(parse(v1::AuthConfig { auth: "???".into(), ..auth.clone() }), Err(tonic::Code::InvalidArgument));

        let token = v1::AuthConfig { registry_token: "t".into(), ..auth.clone() };
        assert_eq!(parse(token), Ok(Some(Credentials::Bearer("t".to_owned()))));
        let token = v1::AuthConfig { username: "placeholder".into(), identity_token: "t".into(), ..auth };
        assert_eq!(parse(token), Ok(Some(Credentials::IdentityToken("t".to_owned()))));
    }
}
