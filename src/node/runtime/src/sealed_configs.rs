//! The encrypted configs from which a restarted runtime resumes HTTP containers. See [`runtime_ipc::RESUME_KEY_VARIABLE`].
//!
//! A config is part of its container's record. Service variables would dominate it, so `ROOT/service-env` has one file per
//! namespace with the latest set. A resumed container gets that set, as a restarted one would.

use std::{
    collections::{HashMap, HashSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::SharedEntropy;
use cri::v1::ContainerConfig;
use encryption::Keyring;
use parking_lot::Mutex;
use prost::Message;
use runtime_ipc::service_env::{self, ServiceEnv};

use crate::records::ContainerRecord;

/// The plaintext of [`ContainerRecord::sealed_config`].
#[derive(Message)]
struct Remainder {
    /// Without the labels, annotations and mounts that the record has.
    #[prost(message, required, tag = "1")]
    config: ContainerConfig,
    /// Absent if the variables are in the namespace's file.
    #[prost(string, optional, tag = "2")]
    service_env: Option<String>,
}

pub struct SealedConfigs {
    keyring: Keyring,
    entropy: SharedEntropy,
    dir: PathBuf,
    /// The version of the variables in each namespace's file.
    written: Mutex<HashMap<String, Option<String>>>,
}

/// The sets that resumed containers share, by namespace and inline text.
pub type ServiceEnvCache = Mutex<HashMap<(String, Option<String>), Option<ServiceEnv>>>;

impl SealedConfigs {
    pub fn new(root: &Path, keyring: Keyring, entropy: SharedEntropy) -> Self {
        Self { keyring, entropy, dir: root.join("service-env"), written: Mutex::default() }
    }

    /// Encrypts `config`, as `CreateContainer` received it. Returns `None` without a key, or if the variables cannot be written.
    pub fn seal(
        &self,
        record: &ContainerRecord,
        mut config: ContainerConfig,
        namespace: &str,
        services: &ServiceEnv,
    ) -> Option<Vec<u8>> {
        let version = config.annotations.remove(service_env::VERSION);
        config.annotations.retain(|name, _| name != service_env::DATA && !record.annotations.contains_key(name));
        config.labels.clear();
        config.mounts.clear();

        // A Pod that has disabled its service links has only the `kubernetes` Service, and must not get the others.
        let service_env = (services.service_count() <= 1).then(|| services.encode());
        if service_env.is_none() {
            self.write_services(namespace, version, services)?;
        }
        self.encrypt(&record.id, &Remainder { config, service_env }.encode_to_vec())
    }

    /// Returns `None` if the record has no config, or one that was encrypted with another key.
    pub fn open(
        &self,
        record: &ContainerRecord,
        namespace: &str,
        cache: &ServiceEnvCache,
    ) -> Option<(ContainerConfig, ServiceEnv)> {
        let plaintext = self.keyring.decrypt(record.id.as_bytes(), &record.sealed_config).ok()?;
        let Remainder { mut config, service_env } = Message::decode(&*plaintext).ok()?;
        config.annotations.extend(record.annotations.clone());
        config.labels.clone_from(&record.labels);
        config.mounts.clone_from(&record.mounts);
        config.linux.get_or_insert_default().resources.clone_from(&record.resources);

        let mut cache = cache.lock();
        let services = cache.entry((namespace.to_owned(), service_env)).or_insert_with_key(|(_, inline)| {
            let text = inline.clone().or_else(|| self.read_services(namespace))?;
            Some(ServiceEnv::new(text.lines().map(Arc::from).collect()))
        });
        Some((config, services.clone()?))
    }

    /// Returns the ID of the key that encrypts.
    pub fn key_id(&self) -> Option<String> {
        self.keyring.keys().last().map(|key| key.id().to_string())
    }

    /// Whether [`Self::open`] has the key for `record`.
    pub fn has_key_of(&self, record: &ContainerRecord) -> bool {
        encryption::KeyId::of(&record.sealed_config).is_some_and(|id| self.keyring.get(id).is_ok())
    }

    /// Deletes the files of the namespaces that are not in `used`.
    pub fn prune(&self, used: &ServiceEnvCache) {
        let used: HashSet<_> = used.lock().keys().map(|(namespace, _)| self.path(namespace)).collect();
        let paths = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| !used.contains(path)) {
            // The next start tries again.
            let _ = fs::remove_file(path);
        }
    }

    fn write_services(&self, namespace: &str, version: Option<String>, services: &ServiceEnv) -> Option<()> {
        let mut written = self.written.lock();
        if written.get(namespace) == Some(&version) {
            return Some(());
        }

        // A torn file fails to decrypt, and the key does not outlive a power cut.
        let sealed = self.encrypt(namespace, services.encode().as_bytes())?;
        written.remove(namespace);
        fs::create_dir_all(&self.dir).and_then(|()| fs::write(self.path(namespace), sealed)).ok()?;
        written.insert(namespace.to_owned(), version);
        Some(())
    }

    fn read_services(&self, namespace: &str) -> Option<String> {
        let sealed = fs::read(self.path(namespace)).ok()?;
        String::from_utf8(self.keyring.decrypt(namespace.as_bytes(), &sealed).ok()?).ok()
    }

    fn encrypt(&self, context: &str, plaintext: &[u8]) -> Option<Vec<u8>> {
        Some(self.keyring.keys().last()?.encrypt(context.as_bytes(), plaintext, &*self.entropy))
    }

    /// CRI does not restrict the characters of a namespace.
    fn path(&self, namespace: &str) -> PathBuf {
        self.dir.join(hex::encode(namespace))
    }
}
