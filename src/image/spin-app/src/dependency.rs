//! Components that satisfy another component's imports, and the permissions that they inherit from it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Source;

/// Marks an import of a composed component to which the host must deny access. A host that does not know the prefix cannot link it.
const DENIED_PREFIX: &str = "denied-";

/// An entry of a component's `dependencies`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// The location of the Wasm binary.
    pub source: Source,
    /// The export to use, if it has another name than the import.
    pub export: Option<String>,
    /// The settings of the component that the dependency may use too.
    pub inherits: BTreeSet<Permission>,
    /// Set for HTTP middleware, which wraps the component instead of satisfying its imports. Stage 0 gets a request first.
    pub middleware_stage: Option<usize>,
}

/// Returns the entries of a component's `dependencies` for the middleware `pipeline`.
pub(crate) fn middleware(pipeline: impl IntoIterator<Item = Dependency>) -> impl Iterator<Item = (String, Dependency)> {
    let entry = |(stage, dependency): (usize, _)| {
        (format!("middleware {}", stage + 1), Dependency { middleware_stage: Some(stage), ..dependency })
    };
    pipeline.into_iter().enumerate().map(entry)
}

/// A setting of a component that grants access to something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "each is the manifest key of that name")]
pub enum Permission {
    AiModels,
    AllowedOutboundHosts,
    Environment,
    Files,
    KeyValueStores,
    SqliteDatabases,
    Variables,
}

impl Permission {
    pub(crate) const ALL: [Self; 7] = [
        Self::AiModels,
        Self::AllowedOutboundHosts,
        Self::Environment,
        Self::Files,
        Self::KeyValueStores,
        Self::SqliteDatabases,
        Self::Variables,
    ];

    /// Returns the permission that an imported interface needs.
    fn for_import(name: &str) -> Option<Self> {
        let (package, interface) = name.split('@').next()?.split_once('/')?;
        Some(match (package, interface) {
            ("fermyon:spin", "llm") => Self::AiModels,
            ("fermyon:spin", "http" | "mqtt" | "mysql" | "postgres" | "redis")
            | ("spin:mqtt" | "spin:mysql" | "spin:postgres" | "spin:redis", _)
            | ("wasi:http", "client" | "outgoing-handler")
            | ("wasi:sockets", "ip-name-lookup" | "tcp-create-socket" | "udp-create-socket" | "types")
            | ("wasmcloud:messaging", "consumer") => Self::AllowedOutboundHosts,
            ("wasi:cli", "environment") => Self::Environment,
            ("wasi:filesystem", "preopens") | ("wasi:blobstore" | "wasmcloud:blobstore", "blobstore") => Self::Files,
            ("fermyon:spin", "key-value") | ("spin:key-value" | "wasi:keyvalue" | "wasmcloud:keyvalue", _) => {
                Self::KeyValueStores
            }
            ("fermyon:spin", "sqlite") | ("spin:sqlite", _) => Self::SqliteDatabases,
            ("fermyon:spin", "config" | "variables") | ("spin:variables" | "wasi:config" | "wasmcloud:secrets", _) => {
                Self::Variables
            }
            _ => return None,
        })
    }
}

impl Dependency {
    /// Returns the name under which the dependency must import `name`, if it lacks the permission.
    pub fn restrict_import(&self, name: &str) -> Option<String> {
        let permission = Permission::for_import(name)?;
        (!self.inherits.contains(&permission)).then(|| format!("{DENIED_PREFIX}{name}"))
    }
}

/// Returns the original interface if `name` is a result of [`Dependency::restrict_import`].
pub fn denied_import(name: &str) -> Option<&str> {
    name.strip_prefix(DENIED_PREFIX).filter(|name| Permission::for_import(name).is_some())
}
