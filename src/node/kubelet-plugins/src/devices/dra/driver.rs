//! A DRA driver on this node: its calls, whether it is running, and the health that it reports.

use std::{collections::BTreeMap, convert::Infallible, path::PathBuf, sync::Arc, time::Duration};

use component_base::{Backoff, timer::sleep_until_some};
use k8s_openapi::api::core::v1::ResourceHealth;
use kubelet_base::rpc::RpcError;
use plugin_api::{
    Client, Connection,
    dra::{
        self, Claim, Device, DeviceHealth, HealthStatus, NodePrepareResourcesRequest, NodeUnprepareResourcesRequest,
        NodeWatchResourcesRequest,
    },
};
use tokio::time::Instant;
use tonic::Status;

use crate::devices::{Devices, State};

const CALL_TIMEOUT: Duration = Duration::from_secs(45);
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
/// A device's health becomes unknown after this time, unless the driver has set another.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The API server's limit for the message of a `ResourceHealth`.
const MESSAGE_BYTES_MAX: usize = 1024;

#[derive(Debug, thiserror::Error)]
#[error("none of services supported by the plugin ({0:?}) are supported by the kubelet")]
pub struct UnsupportedVersions(Vec<String>);

#[derive(Debug, thiserror::Error)]
pub(in crate::devices) enum DriverError {
    #[error("DRA driver {0} is not registered")]
    NotRegistered(String),
    #[error("{0}: {1}")]
    Call(&'static str, RpcError),
    #[error("{method} failed for ResourceClaim {claim}: {message}")]
    Claim { method: &'static str, claim: String, message: String },
    #[error("{0} skipped 1 ResourceClaims")]
    Skipped(&'static str),
}

/// One process of a driver.
pub struct Driver {
    name: String,
    socket: PathBuf,
    client: Client,
    has_v1: bool,
}

/// A registered [`Driver`].
pub(in crate::devices) struct Instance {
    pub driver: Arc<Driver>,
    pub is_connected: bool,
    /// By pool and device name.
    health: BTreeMap<(String, String), (HealthStatus, String)>,
}

impl Driver {
    pub fn new(name: String, socket: PathBuf, versions: &[String]) -> Result<Self, UnsupportedVersions> {
        let supports = |version| versions.iter().any(|supported| supported == version);
        if !supports(dra::V1) && !supports(dra::V1BETA1) {
            return Err(UnsupportedVersions(versions.to_vec()));
        }
        Ok(Self { name, client: Client::new(socket.clone()), socket, has_v1: supports(dra::V1) })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the newest instance, and prefers one that is connected.
    pub(super) fn find(devices: &Devices, name: &str) -> Result<Arc<Self>, DriverError> {
        let state = devices.state.borrow();
        let instance = newest(&state, name).ok_or_else(|| DriverError::NotRegistered(name.to_owned()))?;
        Ok(instance.driver.clone())
    }

    pub(super) async fn prepare(&self, claim: Claim) -> Result<Vec<Device>, DriverError> {
        const METHOD: &str = "NodePrepareResources";
        let request = NodePrepareResourcesRequest { claims: vec![claim.clone()] };
        let response = self.call(request, NodePrepareResourcesRequest::V1BETA1_PATH).await;
        let result = response.map_err(|error| DriverError::Call(METHOD, error))?.claims.remove(&claim.uid);
        let result = result.ok_or(DriverError::Skipped(METHOD))?;
        check(METHOD, claim, result.error)?;
        Ok(result.devices)
    }

    pub(super) async fn unprepare(&self, claim: Claim) -> Result<(), DriverError> {
        const METHOD: &str = "NodeUnprepareResources";
        let request = NodeUnprepareResourcesRequest { claims: vec![claim.clone()] };
        let response = self.call(request, NodeUnprepareResourcesRequest::V1BETA1_PATH).await;
        let result = response.map_err(|error| DriverError::Call(METHOD, error))?.claims.remove(&claim.uid);
        check(METHOD, claim, result.ok_or(DriverError::Skipped(METHOD))?.error)
    }

    async fn call<R: plugin_api::Request>(
        &self,
        request: R,
        v1beta1_path: &'static str,
    ) -> Result<R::Response, RpcError> {
        let path = if self.has_v1 { R::PATH } else { v1beta1_path };
        self.client.call_at(path, request, CALL_TIMEOUT).await.map_err(RpcError)
    }

    /// Keeps the driver registered until the future is dropped.
    pub async fn follow(self, devices: &Devices) -> Infallible {
        tracing::info!(driver = self.name, "registered DRA driver");
        let driver = Arc::new(self);
        let instance = Instance { driver: driver.clone(), is_connected: false, health: BTreeMap::new() };
        devices.state.send_modify(|state| state.drivers.push(instance));

        let registration = Registration { devices, driver };
        tokio::select! {
            never = registration.follow_connection() => never,
            never = registration.follow_health() => never,
        }
    }
}

fn check(method: &'static str, claim: Claim, message: String) -> Result<(), DriverError> {
    if message.is_empty() { Ok(()) } else { Err(DriverError::Claim { method, claim: claim.name, message }) }
}

fn newest<'a>(state: &'a State, name: &str) -> Option<&'a Instance> {
    state.drivers.iter().filter(|instance| instance.driver.name == name).max_by_key(|instance| instance.is_connected)
}

/// Returns the health of a device that `driver` has prepared.
pub(in crate::devices) fn health(state: &State, driver: &str, device: &Device) -> ResourceHealth {
    let key = (device.pool_name.clone(), device.device_name.clone());
    let reported = newest(state, driver).and_then(|instance| instance.health.get(&key));
    let health = match reported {
        Some((HealthStatus::Healthy, _)) => "Healthy",
        Some((HealthStatus::Unhealthy, _)) => "Unhealthy",
        Some((HealthStatus::Unknown, _)) | None => "Unknown",
    };
    ResourceHealth {
        resource_id: device.cdi_device_ids.first().cloned().unwrap_or_else(|| format!("{driver}/{}/{}", key.0, key.1)),
        health: Some(health.to_owned()),
        message: reported.map(|(_, message)| message.clone()).filter(|message| !message.is_empty()),
    }
}

/// Dropping it removes the instance.
struct Registration<'a> {
    devices: &'a Devices,
    driver: Arc<Driver>,
}

impl Registration<'_> {
    /// `change` returns whether it has changed the instance.
    fn update(&self, change: impl FnOnce(&mut Instance) -> bool) {
        self.devices.state.send_if_modified(|state| {
            state.drivers.iter_mut().find(|instance| Arc::ptr_eq(&instance.driver, &self.driver)).is_some_and(change)
        });
    }

    async fn follow_connection(&self) -> Infallible {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            if let Ok(connection) = Connection::open(&self.driver.socket).await {
                let opened_at = Instant::now();
                self.update(|instance| !std::mem::replace(&mut instance.is_connected, true));
                connection.closed().await;
                self.update(|instance| std::mem::take(&mut instance.is_connected));

                // A proxy in front of the driver may accept each connection and close it at once.
                if opened_at.elapsed() > CALL_TIMEOUT {
                    backoff.reset();
                }
            }
            backoff.wait().await;
        }
    }

    async fn follow_health(&self) -> Infallible {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            let result = self.watch_health().await;
            self.update(|instance| !std::mem::take(&mut instance.health).is_empty());
            if result.is_err_and(|status| status.code() == tonic::Code::Unimplemented) {
                // The service is optional.
                std::future::pending::<!>().await;
            }
            backoff.wait().await;
        }
    }

    async fn watch_health(&self) -> Result<(), Status> {
        let mut reports = self.driver.client.stream(NodeWatchResourcesRequest {}).await?;
        let mut deadlines = BTreeMap::new();
        loop {
            let next_deadline = deadlines.values().min().copied();
            tokio::select! {
                report = reports.message() => {
                    let Some(report) = report? else { return Ok(()) };
                    deadlines.extend(report.devices.into_iter().filter_map(|device| self.record_health(device)));
                }
                () = sleep_until_some(next_deadline) => {
                    for (key, _) in deadlines.extract_if(.., |_, deadline| *deadline <= Instant::now()) {
                        self.update(|instance| instance.health.remove(&key).is_some());
                    }
                }
            }
        }
    }

    /// Returns the device's key and the time at which the report expires.
    fn record_health(&self, report: DeviceHealth) -> Option<((String, String), Instant)> {
        let status = report.health();
        let key = report.device.map(|device| (device.pool_name, device.device_name))?;
        let mut message = report.message;
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let health = (status, message);
        self.update(|instance| instance.health.insert(key.clone(), health.clone()) != Some(health));

        let seconds = report.health_check_timeout_seconds.clamp(0, i32::MAX.into()).unsigned_abs();
        let timeout = if seconds == 0 { HEALTH_TIMEOUT } else { Duration::from_secs(seconds) };
        Some((key, Instant::now() + timeout))
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.devices
            .state
            .send_modify(|state| state.drivers.retain(|instance| !Arc::ptr_eq(&instance.driver, &self.driver)));
    }
}
