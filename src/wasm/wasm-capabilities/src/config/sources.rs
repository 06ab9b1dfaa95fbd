//! The sources of configuration values: the environment, and directories with one file per key.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path};
use pod_annotations::CONFIG_DIRS;
use runtime_ipc::service_env::ServiceEnv;
use rustix::{fs::OFlags, io::Errno};

use super::{Error, VALUE_BYTES_MAX, variables::check_name};
use crate::{ConfigError, ContainerContext, Host, charge::Charge, error::PathError, secrets};

/// Volumes that are mounted at or below this path hold configuration.
const DEFAULT_DIR: &str = "/etc/config";
/// Maximum length of a key in a ConfigMap or Secret.
const KEY_BYTES_MAX: usize = 253;

/// Files are read on every access, so updates to mounted ConfigMaps and Secrets are visible at once. Only files directly
/// in a selected directory are keys, which leaves out other volumes such as the service account token's.
pub(super) struct Sources {
    host: Arc<dyn Host>,
    env: BTreeMap<String, String>,
    service_env: ServiceEnv,
    /// The names in `env` that are those of a Spin variable and of a mounted secret.
    secret_names: BTreeSet<String>,
    /// In order of decreasing precedence.
    dirs: Vec<PathBuf>,
}

impl Sources {
    pub(super) fn new(context: &ContainerContext<'_>, host: Arc<dyn Host>) -> Result<Self, ConfigError> {
        let mut dirs: Vec<PathBuf> = match context.annotations.get(CONFIG_DIRS.key) {
            Some(list) => list.split(',').map(str::trim).filter(|dir| !dir.is_empty()).map(PathBuf::from).collect(),
            None => {
                let mounts = context.volumes.iter().map(|volume| volume.path.clone());
                let mut dirs: Vec<_> = mounts.filter(|path| path.starts_with(DEFAULT_DIR)).collect();
                dirs.sort();
                dirs
            }
        };
        if let Some(dir) = dirs.iter().find(|dir| context.volume_of(dir).is_none()) {
            return Err(ConfigError::annotation(CONFIG_DIRS.key, PathError::NotOnVolume(dir.clone())));
        }

        dirs.reverse();

        let mut secret_names = BTreeSet::new();
        if context.volumes.iter().any(|volume| volume.path == Path::new(secrets::DIR)) {
            for (name, _) in context.env.iter().filter(|(name, _)| check_name(name).is_ok()) {
                let failed = |error: Error| ConfigError::Variable { name: name.clone(), source: error.into() };
                if is_secret(&*host, name).map_err(failed)? {
                    secret_names.insert(name.clone());
                }
            }
        }

        let env = context.env.iter().cloned().collect();
        Ok(Self { host, env, service_env: context.service_env.clone(), secret_names, dirs })
    }

    /// Returns whether the other methods block.
    pub(super) fn has_files(&self) -> bool {
        !self.dirs.is_empty()
    }

    pub(super) fn new_charge(&self) -> Charge {
        Charge::new(&self.host)
    }

    pub(super) fn env(&self, name: &str) -> Option<String> {
        self.env.get(name).cloned().or_else(|| self.service_env.get(name).map(str::to_owned))
    }

    /// Like [`Self::env`], without the variables of Service links.
    pub(super) fn declared_env(&self, name: &str) -> Option<String> {
        self.env.get(name).cloned()
    }

    /// Returns the value that a secret had when the container started.
    pub(super) fn secret(&self, name: &str) -> Option<String> {
        self.env.get(name).filter(|_| self.secret_names.contains(name)).cloned()
    }

    pub(super) fn file(&self, key: &str) -> Result<Option<String>, Error> {
        for path in &self.dirs {
            let failed = |source| Error::Read { path: path.join(key), source };
            let Some(dir) = open_keys(&*self.host, path).map_err(failed)? else { continue };
            if let Some(value) = read_value(&dir, key).map_err(failed)? {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// Returns every key and value. Files that cannot be strings, such as a Secret's keystore, are left out.
    pub(super) fn all(&self) -> Result<BTreeMap<String, String>, Error> {
        let mut values: BTreeMap<_, _> = self.service_env.merged(&[]).into_iter().chain(self.env.clone()).collect();
        let mut charge = self.new_charge();
        for path in self.dirs.iter().rev() {
            let failed = |source| Error::Read { path: path.clone(), source };
            let Some(dir) = open_keys(&*self.host, path).map_err(failed)? else { continue };
            for key in file_keys(&dir).map_err(failed)? {
                let key = key.map_err(failed)?;
                match read_value(&dir, &key) {
                    Ok(Some(value)) => {
                        charge.grow(size_of::<(String, String)>() + key.len() + value.len())?;
                        values.insert(key, value);
                    }
                    Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(failed(error)),
                    Ok(None) | Err(_) => {}
                }
            }
        }
        Ok(values)
    }
}

fn is_secret(host: &dyn Host, name: &str) -> Result<bool, Error> {
    let path = Path::new(secrets::DIR);
    let failed = |source| Error::Read { path: path.join(name), source };
    let Some(dir) = open_keys(host, path).map_err(failed)? else { return Ok(false) };
    Ok(read_key(&dir, name).map_err(failed)?.is_some())
}

/// Opens a mounted ConfigMap or Secret. Returns `None` for a single file that is mounted with `subPath`, which has no keys.
pub(crate) fn open_keys(host: &dyn Host, path: &Path) -> io::Result<Option<ConfinedDir>> {
    match host.open_dir(path).and_then(|dir| ConfinedDir::open(&proc_fd_path(&dir), Symlinks::Beneath)) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(None),
        result => result.map(Some),
    }
}

/// Applies Kubernetes' rules for ConfigMap keys. They exclude paths, and the kubelet's own `..data` entries.
fn is_file_key(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(is_allowed) && key != "." && !key.starts_with("..")
}

fn file_keys(dir: &ConfinedDir) -> io::Result<impl Iterator<Item = io::Result<String>>> {
    let entries = fs::read_dir(proc_fd_path(&dir.open_at(Path::new("."), OFlags::PATH)?))?;
    let key = |entry: fs::DirEntry| entry.file_name().into_string().ok().filter(|key| is_file_key(key));
    Ok(entries.filter_map(move |entry| entry.map(key).transpose()))
}

fn read_value(dir: &ConfinedDir, key: &str) -> io::Result<Option<String>> {
    let value = read_key(dir, key)?.map(String::from_utf8).transpose();
    value.map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not valid UTF-8"))
}

/// Reads a key of a mounted ConfigMap or Secret. Returns `None` unless `key` is a regular file inside `dir`.
pub(crate) fn read_key(dir: &ConfinedDir, key: &str) -> io::Result<Option<Vec<u8>>> {
    if !is_file_key(key) {
        return Ok(None);
    }

    let open = || dir.open_at(Path::new(key), OFlags::RDONLY | OFlags::NONBLOCK);
    // The kubelet switches `..data` and then deletes its old target, which can fail a lookup that is under way.
    let file = match open().or_else(|_| open()) {
        Err(Errno::NOENT | Errno::XDEV | Errno::LOOP) => return Ok(None),
        result => File::from(result?),
    };
    if !file.metadata()?.is_file() {
        return Ok(None);
    }

    let mut bytes = Vec::new();
    file.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > VALUE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("it exceeds the limit of {VALUE_BYTES_MAX} bytes"),
        ));
    }
    Ok(Some(bytes))
}
