//! Resolves a container's environment variables.
//!
//! Service variables come first, then `envFrom`, then `env`. Later values override earlier ones and may reference them.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Container, Pod, Service};

use super::{
    fields::{self, FieldError, NodeInfo},
    objects::{ObjectError, PodObjects},
    traits::PodExt,
};
use crate::expansion::expand;

/// The inputs, besides the Pod, from which the environment is resolved.
pub struct EnvSources<'a> {
    /// The Pod's ConfigMaps and Secrets.
    pub objects: &'a PodObjects,
    /// The Services in the Pod's namespace and the `kubernetes` Service.
    pub services: &'a [std::sync::Arc<Service>],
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
    /// The `valueFrom` source is not supported.
    #[error("environment variable {0} has a source that is not supported")]
    UnsupportedSource(String),
}

/// Returns the environment of `container` in definition order.
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &EnvSources<'_>,
) -> Result<Vec<(String, String)>, EnvironmentError> {
    let mut result = OrderedEnv::default();
    for (name, value) in service_variables(pod, sources.services) {
        result.set(name, value);
    }

    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &source.config_map_ref
            && let Some(map) = sources.objects.config_map(&reference.name, reference.optional.unwrap_or(false))?
        {
            for (key, value) in map.data.iter().flatten() {
                result.set(format!("{prefix}{key}"), value.clone());
            }
        }

        if let Some(reference) = &source.secret_ref
            && let Some(secret) = sources.objects.secret(&reference.name, reference.optional.unwrap_or(false))?
        {
            for (key, value) in secret.data.iter().flatten() {
                result.set(format!("{prefix}{key}"), String::from_utf8_lossy(&value.0).into_owned());
            }
        }
    }

    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (Some(value), _) if !value.is_empty() => Some(expand(value, |name| result.get(name))),
            (_, Some(source)) => value_from(pod, container, &variable.name, source, sources)?,
            (_, None) => Some(String::new()),
        };
        if let Some(value) = value {
            result.set(variable.name.clone(), value);
        }
    }
    Ok(result.variables)
}

/// Variables in the order that they were first set, each with its latest value.
#[derive(Default)]
struct OrderedEnv {
    variables: Vec<(String, String)>,
    indices: HashMap<String, usize>,
}

impl OrderedEnv {
    fn set(&mut self, name: String, value: String) {
        match self.indices.get(&name) {
            Some(index) => self.variables[*index].1 = value,
            None => {
                self.indices.insert(name.clone(), self.variables.len());
                self.variables.push((name, value));
            }
        }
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

    let missing = |kind, name: &str, key: &str| {
        let (namespace, name, key) = (pod.namespace().to_owned(), name.to_owned(), key.to_owned());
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

/// Returns `NAME_SERVICE_HOST` and related variables: always for the `kubernetes` Service, and for the Services in the
/// Pod's namespace if `enableServiceLinks` is set.
fn service_variables(pod: &Pod, services: &[std::sync::Arc<Service>]) -> Vec<(String, String)> {
    let links = pod.pod_spec().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    let mut chosen: HashMap<&str, &Service> = HashMap::new();
    for service in services {
        let name = service.metadata.name.as_deref().unwrap_or_default();
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let own = namespace == pod.namespace();
        if links && own {
            chosen.insert(name, service);
        } else if namespace == "default" && name == "kubernetes" && !(links && pod.namespace() == "default") {
            chosen.entry(name).or_insert(service);
        }
    }

    let mut chosen: Vec<_> = chosen.into_iter().collect();
    chosen.sort_by_key(|(name, _)| name.to_owned());
    chosen.into_iter().flat_map(|(name, service)| variables_of(name, service)).collect()
}

fn variables_of(name: &str, service: &Service) -> Vec<(String, String)> {
    let spec = service.spec.as_ref();
    let cluster_ip = spec.and_then(|spec| spec.cluster_ip.as_deref()).filter(|ip| !ip.is_empty() && *ip != "None");
    let ports = spec.and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let (Some(cluster_ip), Some(first)) = (cluster_ip, ports.first()) else { return Vec::new() };
    let upper = name.to_uppercase().replace('-', "_");
    let host = if cluster_ip.contains(':') { format!("[{cluster_ip}]") } else { cluster_ip.to_owned() };
    let mut variables = vec![
        (format!("{upper}_SERVICE_HOST"), cluster_ip.to_owned()),
        (format!("{upper}_SERVICE_PORT"), first.port.to_string()),
    ];

    for port in ports {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            let port_name = port_name.to_uppercase().replace('-', "_");
            variables.push((format!("{upper}_SERVICE_PORT_{port_name}"), port.port.to_string()));
        }
    }

    for (index, port) in ports.iter().enumerate() {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let lower = protocol.to_lowercase();
        let url = format!("{lower}://{host}:{}", port.port);
        if index == 0 {
            variables.push((format!("{upper}_PORT"), url.clone()));
        }
        let prefix = format!("{upper}_PORT_{}_{protocol}", port.port);
        variables.push((prefix.clone(), url));
        variables.push((format!("{prefix}_PROTO"), lower));
        variables.push((format!("{prefix}_PORT"), port.port.to_string()));
        variables.push((format!("{prefix}_ADDR"), cluster_ip.to_owned()));
    }

    variables
}

#[cfg(test)]
#[path = "environment_test.rs"]
mod tests;
