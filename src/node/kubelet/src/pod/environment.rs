//! Resolves a container's environment variables.
//!
//! Service variables come first, then `envFrom`, then `env`. Later values override earlier ones and may reference them.

use std::{cell::RefCell, collections::HashMap};

use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{
    expansion::{expand, expanded_len},
    fields::{self, FieldError, NodeInfo},
    objects::{ObjectError, PodObjects},
    pod::PodExt,
};
use kubelet_volumes::PodVolumes;
use runtime_ipc::service_env::ServiceEnv;

use super::env_file::{self, FileKeyError};

/// Maximum total size of the variables, commands and arguments of a Pod's containers. Each has an equal share.
const POD_BYTES_MAX: usize = 8 << 20;

/// The inputs, besides the Pod, from which the environment is resolved.
pub struct EnvSources<'a> {
    /// The Pod's ConfigMaps and Secrets.
    pub objects: &'a PodObjects,
    /// The Pod's volumes, for `fileKeyRef`.
    pub volumes: &'a PodVolumes,
    /// The Service variables that the Pod gets.
    pub services: &'a ServiceEnv,
    /// Node information for the downward API.
    pub node: &'a NodeInfo,
    /// The Pod's IPs.
    pub pod_ips: &'a [String],
}

/// An error resolving an environment variable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    /// A referenced ConfigMap, Secret or key is unavailable.
    #[error(transparent)]
    Object(#[from] ObjectError),
    /// A downward API reference is invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// A `fileKeyRef` cannot be resolved.
    #[error(transparent)]
    FileKey(#[from] FileKeyError),
    /// The `valueFrom` source is not supported.
    #[error("environment variable {0} has a source that is not supported")]
    UnsupportedSource(String),
    /// The container exceeds its share of [`POD_BYTES_MAX`].
    #[error("environment variables, command and arguments exceed {0} bytes; mount large values as files")]
    TooLarge(usize),
}

/// Returns the container's own variables in definition order. Of the Service variables, which are passed to the runtime
/// separately, it includes only those that `command`, `args` or a `subPathExpr` references.
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &EnvSources<'_>,
) -> Result<Vec<(String, String)>, EnvironmentError> {
    let containers =
        pod.spec.as_ref().map_or(0, |spec| spec.containers.len() + spec.init_containers.iter().flatten().count());
    let mut result = OrderedEnv { max_bytes: POD_BYTES_MAX / containers.max(1), ..OrderedEnv::default() };
    for name in referenced_names(container) {
        if let Some(value) = sources.services.get(&name) {
            result.set(name, value.to_owned())?;
        }
    }

    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &source.config_map_ref
            && let Some(map) = sources.objects.config_map(&reference.name, reference.optional.unwrap_or(false))?
        {
            for (key, value) in map.data.iter().flatten() {
                result.set(format!("{prefix}{key}"), value.clone())?;
            }
        }

        if let Some(reference) = &source.secret_ref
            && let Some(secret) = sources.objects.secret(&reference.name, reference.optional.unwrap_or(false))?
        {
            for (key, value) in secret.data.iter().flatten() {
                result.set(format!("{prefix}{key}"), String::from_utf8_lossy(&value.0).into_owned())?;
            }
        }
    }

    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (Some(value), _) if !value.is_empty() => {
                let lookup = |name: &str| result.get(name).or_else(|| sources.services.get(name));
                result.check_room(expanded_len(value, lookup))?;
                Some(expand(value, lookup))
            }
            (_, Some(source)) => value_from(pod, container, &variable.name, source, sources)?,
            (_, None) => Some(String::new()),
        };
        if let Some(value) = value {
            result.set(variable.name.clone(), value)?;
        }
    }

    result.check_room(templates(container).map(|template| expanded_len(template, |name| result.get(name))).sum())?;
    Ok(result.variables)
}

/// Returns the fields other than `env` in which references are expanded.
fn templates(container: &Container) -> impl Iterator<Item = &String> {
    let sub_paths = container.volume_mounts.iter().flatten().filter_map(|mount| mount.sub_path_expr.as_ref());
    container.command.iter().chain(&container.args).flatten().chain(sub_paths)
}

fn referenced_names(container: &Container) -> Vec<String> {
    let names = RefCell::new(Vec::new());
    for template in templates(container) {
        expanded_len(template, |name| {
            names.borrow_mut().push(name.to_owned());
            None
        });
    }
    names.into_inner()
}

/// Variables in the order that they were first set, each with its latest value.
#[derive(Default)]
struct OrderedEnv {
    variables: Vec<(String, String)>,
    indices: HashMap<String, usize>,
    /// The size of all that has been set, including values that have since been replaced.
    bytes: usize,
    max_bytes: usize,
}

impl OrderedEnv {
    fn check_room(&self, bytes: usize) -> Result<(), EnvironmentError> {
        if self.bytes + bytes > self.max_bytes { Err(EnvironmentError::TooLarge(self.max_bytes)) } else { Ok(()) }
    }

    fn set(&mut self, name: String, value: String) -> Result<(), EnvironmentError> {
        self.check_room(name.len() + value.len())?;
        self.bytes += name.len() + value.len();

        match self.indices.get(&name) {
            Some(index) => self.variables[*index].1 = value,
            None => {
                self.indices.insert(name.clone(), self.variables.len());
                self.variables.push((name, value));
            }
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.indices.get(name).map(|index| self.variables[*index].1.as_str())
    }
}

fn value_from(
    pod: &Pod,
    container: &Container,
    name: &str,
    source: &k8s_openapi::api::core::v1::EnvVarSource,
    sources: &EnvSources<'_>,
) -> Result<Option<String>, EnvironmentError> {
    if let Some(field) = &source.field_ref {
        return Ok(Some(fields::field_text_env(pod, &field.field_path, sources.node, sources.pod_ips)?));
    }
    if let Some(selector) = &source.resource_field_ref {
        return Ok(Some(fields::resource_text(pod, selector, Some(container), sources.node)?));
    }
    if let Some(selector) = &source.file_key_ref {
        return Ok(env_file::value(selector, sources.volumes)?);
    }

    let missing = |kind, name: &str, key: &str| {
        let namespace = pod.namespace().to_owned();
        let name = name.to_owned();
        let key = key.to_owned();
        ObjectError::NoKey { kind, namespace, name, key }
    };

    if let Some(reference) = &source.config_map_key_ref {
        let optional = reference.optional.unwrap_or(false);
        let map = sources.objects.config_map(&reference.name, optional)?;
        let value = map.and_then(|map| map.data.as_ref()?.get(&reference.key).cloned());
        return match value {
            None if !optional => Err(missing("ConfigMap", &reference.name, &reference.key).into()),
            value => Ok(value),
        };
    }

    if let Some(reference) = &source.secret_key_ref {
        let optional = reference.optional.unwrap_or(false);
        let secret = sources.objects.secret(&reference.name, optional)?;
        let value = secret.and_then(|secret| secret.data.as_ref()?.get(&reference.key));
        return match value {
            None if !optional => Err(missing("Secret", &reference.name, &reference.key).into()),
            value => Ok(value.map(|value| String::from_utf8_lossy(&value.0).into_owned())),
        };
    }
    Err(EnvironmentError::UnsupportedSource(name.to_owned()))
}

#[cfg(test)]
#[path = "environment_test.rs"]
mod tests;
