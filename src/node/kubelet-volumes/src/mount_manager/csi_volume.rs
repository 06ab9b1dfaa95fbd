//! The calls to a CSI driver's Node service, and the API objects that they need.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use component_helpers::attachments::{attachment_name, unique_volume_name};
use k8s_openapi::{
    api::{
        core::v1::{CSIPersistentVolumeSource, Secret, SecretReference},
        storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{Api, api::ListParams};
use kubelet_base::rpc::RpcError;
use kubelet_plugins::Driver;
use plugin_api::csi::{self, Capability};
use serde_json::{Map, Value, json};

use super::{Error, VolumeSpec, csi_requests, host, record::CsiSettings, spec::Location};
use crate::VolumeManager;

/// How long a mount waits for its attachment before it reports that.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// A mount of a CSI volume whose driver is registered.
pub(super) struct CsiVolume<'a> {
    manager: &'a VolumeManager,
    location: &'a Location,
    driver: Arc<Driver>,
    handle: &'a str,
}

impl<'a> CsiVolume<'a> {
    pub fn new(
        manager: &'a VolumeManager,
        location: &'a Location,
        driver: &str,
        handle: &'a str,
    ) -> Result<Self, Error> {
        let driver = manager.plugins.driver(driver).ok_or_else(|| Error::NoDriver(driver.to_owned()))?;
        Ok(Self { manager, location, driver, handle })
    }

    pub fn supports(&self, capability: Capability) -> bool {
        self.driver.supports(capability)
    }

    /// Reads the CSIDriver, and waits for the attachment if the volume needs one.
    pub async fn settings(&self, spec: &VolumeSpec) -> Result<CsiSettings, Error> {
        let api: Api<CSIDriver> = Api::all(self.manager.node.client.clone());
        let driver = api.get_opt(&self.driver.name).await.map_err(Error::api("get the CSIDriver"))?;
        let driver = driver.unwrap_or_default().spec;

        let is_persistent = spec.claim.is_some();
        let mode = if is_persistent { "Persistent" } else { "Ephemeral" };
        if !driver.volume_lifecycle_modes.as_ref().map_or(is_persistent, |modes| modes.iter().any(|own| own == mode)) {
            return Err(Error::LifecycleMode { mode, driver: self.driver.name.clone() });
        }

        let is_attachable = is_persistent && driver.attach_required != Some(false);
        if !is_attachable {
            // An earlier attempt waited for an attachment if the CSIDriver did not exist yet.
            self.manager.mounts.unmark_in_use(self.location);
            return Ok(CsiSettings { driver, publish_context: None });
        }
        Ok(CsiSettings { driver, publish_context: Some(self.wait_for_attachment().await?) })
    }

    async fn wait_for_attachment(&self) -> Result<BTreeMap<String, String>, Error> {
        let VolumeManager { node, mounts, .. } = self.manager;
        let name = attachment_name(&self.driver.name, self.handle, &node.info.name);
        let unique_name = unique_volume_name(&self.driver.name, self.handle);

        mounts.mark_in_use(self.location);
        let mut volumes = mounts.subscribe_node();
        if tokio::time::timeout(ATTACH_TIMEOUT, volumes.wait_for(|volumes| volumes.mountable.contains(&unique_name)))
            .await
            .is_err()
        {
            return Err(Error::NotAttached(name));
        }

        let api: Api<VolumeAttachment> = Api::all(node.client.clone());
        let attachment = api.get(&name).await.map_err(Error::api("get the VolumeAttachment"))?;
        let status =
            attachment.status.filter(|status| status.attached && attachment.metadata.deletion_timestamp.is_none());
        Ok(status.ok_or(Error::NotAttached(name))?.attachment_metadata.unwrap_or_default())
    }

    pub async fn stage(
        &self,
        spec: &VolumeSpec,
        source: &CSIPersistentVolumeSource,
        settings: &CsiSettings,
    ) -> Result<(), Error> {
        let Some(staging) = self.staging() else { return Ok(()) };
        host::create_dir(staging).await?;

        let request = csi::NodeStageVolumeRequest {
            volume_id: self.handle.to_owned(),
            publish_context: settings.publish_context.clone().unwrap_or_default(),
            staging_target_path: text(staging),
            volume_capability: Some(self.capability(spec, source)),
            secrets: self.secrets(source.node_stage_secret_ref.as_ref()).await?,
            volume_context: source.volume_attributes.clone().unwrap_or_default(),
        };
        self.call(request).await
    }

    pub async fn publish(
        &self,
        spec: &VolumeSpec,
        source: &CSIPersistentVolumeSource,
        settings: &CsiSettings,
    ) -> Result<(), Error> {
        // The driver creates the target itself.
        let target = &self.location.target;
        host::create_dir(target.parent().unwrap_or(target)).await?;

        let mut request = csi::NodePublishVolumeRequest {
            volume_id: self.handle.to_owned(),
            publish_context: settings.publish_context.clone().unwrap_or_default(),
            staging_target_path: self.staging().map(text).unwrap_or_default(),
            target_path: text(target),
            volume_capability: Some(self.capability(spec, source)),
            readonly: spec.read_only,
            secrets: self.secrets(source.node_publish_secret_ref.as_ref()).await?,
            volume_context: csi_requests::volume_context(spec, source, &settings.driver),
        };
        if let Some(tokens) = self.tokens(spec, &settings.driver).await? {
            let is_secret = settings.driver.service_account_token_in_secrets == Some(true);
            let field = if is_secret { &mut request.secrets } else { &mut request.volume_context };
            field.insert(TOKENS_KEY.to_owned(), tokens);
        }
        self.call(request).await
    }

    pub async fn unpublish(&self) -> Result<(), Error> {
        let request = csi::NodeUnpublishVolumeRequest {
            volume_id: self.handle.to_owned(),
            target_path: text(&self.location.target),
        };
        ignore_unknown_volume(self.call(request).await)
    }

    pub async fn unstage(&self) -> Result<(), Error> {
        let Some(staging) = self.staging() else { return Ok(()) };
        let request =
            csi::NodeUnstageVolumeRequest { volume_id: self.handle.to_owned(), staging_target_path: text(staging) };
        ignore_unknown_volume(self.call(request).await)
    }

    pub async fn expand(&self, spec: &VolumeSpec, source: &CSIPersistentVolumeSource, bytes: i64) -> Result<(), Error> {
        if !self.supports(Capability::ExpandVolume) {
            return Err(Error::NotExpandable(self.driver.name.clone()));
        }

        let request = csi::NodeExpandVolumeRequest {
            volume_id: self.handle.to_owned(),
            volume_path: text(&self.location.target),
            capacity_range: Some(csi::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            staging_target_path: self.staging().map(text).unwrap_or_default(),
            volume_capability: Some(self.capability(spec, source)),
            secrets: self.secrets(source.node_expand_secret_ref.as_ref()).await?,
        };
        self.call(request).await.map(drop)
    }

    /// Returns nothing if the driver has no statistics.
    pub async fn usage(&self) -> Result<Vec<csi::VolumeUsage>, Error> {
        if !self.supports(Capability::GetVolumeStats) {
            return Ok(Vec::new());
        }

        let request = csi::NodeGetVolumeStatsRequest {
            volume_id: self.handle.to_owned(),
            volume_path: text(&self.location.target),
            staging_target_path: self.staging().map(text).unwrap_or_default(),
        };
        Ok(self.call(request).await?.usage)
    }

    async fn call<R: plugin_api::Request>(&self, request: R) -> Result<R::Response, Error> {
        Ok(self.driver.client.call(request, host::OPERATION_TIMEOUT).await.map_err(RpcError)?)
    }

    /// Returns the staging path, if the volume is staged before it is published.
    pub fn staging(&self) -> Option<&Path> {
        self.location.staging.as_deref().filter(|_| self.supports(Capability::StageUnstageVolume))
    }

    fn capability(&self, spec: &VolumeSpec, source: &CSIPersistentVolumeSource) -> csi::VolumeCapability {
        csi_requests::capability(spec, source, |capability| self.supports(capability))
    }

    async fn secrets(&self, reference: Option<&SecretReference>) -> Result<BTreeMap<String, String>, Error> {
        let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
            return Ok(BTreeMap::new());
        };

        // The offline cache records Secrets from lists, not from gets.
        let api: Api<Secret> = Api::namespaced(self.manager.node.client.clone(), namespace);
        let list = api.list(&ListParams::default().fields(&format!("metadata.name={name}"))).await;
        let secret = list.map_err(Error::api("get the volume's secret"))?.items.pop();
        let secret = secret.ok_or_else(|| Error::NoSecret { namespace: namespace.clone(), name: name.clone() })?;

        let values = secret.data.into_iter().flatten().map(|(key, value)| match String::from_utf8(value.0) {
            Ok(value) => Ok((key, value)),
            Err(_) => Err(Error::BinarySecret { name: name.clone(), key }),
        });
        values.collect()
    }

    /// Returns the tokens that the driver requests, as a JSON object by audience.
    async fn tokens(&self, spec: &VolumeSpec, driver: &CSIDriverSpec) -> Result<Option<String>, Error> {
        let mut tokens = Map::new();
        for request in driver.token_requests.iter().flatten() {
            let token =
                self.manager.node.tokens.get(&spec.pod, Some(&request.audience), request.expiration_seconds).await;
            let token = token.map_err(Error::api("fetch token"))?;
            tokens.insert(
                request.audience.clone(),
                json!({"token": token.token, "expirationTimestamp": Time(token.expires_at)}),
            );
        }
        Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// A volume that does not exist must not block its Pod's deletion. The caller verifies that nothing is left mounted.
fn ignore_unknown_volume(result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| if error.code() == Some(tonic::Code::NotFound) { Ok(()) } else { Err(error) })
}
