//! The client IDs of a subscription's sessions, and the files by which a replica finds its own without a server.
//!
//! ```text
//! mqtt/NAMESPACE/salt        a copy of the namespace's salt, which makes the IDs differ between clusters that share a broker
//! mqtt/NAMESPACE/CLIENT_ID   the replica on this node that last acquired the session, unless that is session 0
//! ```
//!
//! The files are replaceable. Without a salt, a replica uses a provisional session that is named after its Pod.

use std::{fs, path::PathBuf};

use fs_utils::{files, state_files};
use parking_lot::Mutex;
use runtime_ipc::restricted::mqtt_dir;
use sha2::{Digest, Sha256};

use crate::{
    ContainerContext,
    keyvalue::{Backend, BackendError},
};

const SALT_STORE: &str = "mqtt/namespace";
const SALT: &str = "salt";
/// The files of higher sessions are not searched. Their replicas use session 0 after a restart without a server.
const RECORDED_SLOT_MAX: u16 = 64;

pub(super) struct ClientIds {
    /// The ID that the user has set.
    pub fixed: Option<String>,
    pub provisional: String,
    /// Unique to the subscription within its namespace.
    name: String,
    salt: Mutex<Option<String>>,
    dir: PathBuf,
}

impl ClientIds {
    pub fn new(context: &ContainerContext<'_>, name: String, fixed: Option<&str>, provisional: String) -> Self {
        let dir = mqtt_dir(context.runtime_dir, context.namespace);
        Self { fixed: fixed.map(str::to_owned), provisional, name, salt: Mutex::default(), dir }
    }

    /// Returns `None` while the salt is unknown.
    pub fn of_slot(&self, slot: u16) -> Option<String> {
        self.fixed.clone().or_else(|| Some(client_id(&format!("{} {slot} {}", self.salt.lock().as_ref()?, self.name))))
    }

    /// Reads the node's copy of the salt, unless one is known.
    pub fn load_salt(&self) {
        let mut salt = self.salt.lock();
        if salt.is_none() && self.fixed.is_none() {
            *salt = fs::read_to_string(self.dir.join(SALT)).ok().filter(|salt| !salt.is_empty());
        }
    }

    /// Reads or creates the namespace's salt.
    pub async fn fetch_salt(&self, backend: &impl Backend) -> Result<(), BackendError> {
        while self.fixed.is_none() {
            if let Some(stored) = backend.get(SALT_STORE, SALT).await? {
                let salt = String::from_utf8_lossy(&stored).into_owned();
                *self.salt.lock() = Some(salt.clone());
                self.write(SALT, salt).await;
                break;
            }
            backend.compare_and_swap(SALT_STORE, SALT, None, uuid::Uuid::new_v4().to_string().into()).await?;
        }
        Ok(())
    }

    /// Returns the session that `holder` last acquired.
    pub fn recorded_slot(&self, holder: &str) -> u16 {
        let is_held = |id: String| fs::read_to_string(self.dir.join(id)).is_ok_and(|content| content == holder);
        (1..=RECORDED_SLOT_MAX)
            .find(|&slot| self.fixed.is_none() && self.of_slot(slot).is_some_and(is_held))
            .unwrap_or(0)
    }

    pub async fn record_slot(&self, holder: &str, slot: u16) {
        let previous = self.recorded_slot(holder);
        if let Some(id) = self.of_slot(previous).filter(|_| previous != 0 && previous != slot) {
            state_files::warn_if_failed(state_files::remove(&self.dir.join(id)));
        }
        if let Some(id) = self.of_slot(slot).filter(|_| slot != 0) {
            self.write(&id, holder.to_owned()).await;
        }
    }

    async fn write(&self, name: &str, content: String) {
        /// Concurrent writes of one file would share a temporary file.
        static WRITING: Mutex<()> = Mutex::new(());

        let dir = self.dir.clone();
        let path = dir.join(name);
        let write = move || {
            let _writing = WRITING.lock();
            if fs::read_to_string(&path).ok().as_ref() != Some(&content)
                && let Err(error) =
                    files::create_private_dir(&dir).and_then(|()| files::write_private(&path, content.as_bytes()))
            {
                tracing::warn!(%error, path = %path.display(), "failed to record an MQTT session");
            }
        };
        let _ = tokio::task::spawn_blocking(write).await;
    }
}

/// Derives an ID from `name`. Every broker accepts 23 letters and digits.
pub(super) fn client_id(name: &str) -> String {
    format!("coracle{}", hex::encode(&Sha256::digest(name)[..8]))
}
