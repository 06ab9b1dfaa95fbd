//! The values of [`KEY_VALUE`](crate::KEY_VALUE) for the cluster backend, and the names of apps' own stores.

use std::fmt;

/// Set on each Node, because release 0.2.0 gives a new app its own store only if all Nodes have it.
pub const NODE_ANNOTATION: &str = "coracle.dev/app-key-value";
/// The store that the empty name refers to. wasmCloud's guests open `""`, and Spin's open `"default"`.
pub const DEFAULT_STORE: &str = "default";
/// The annotation of a SpinApp with the value of [`KEY_VALUE`](crate::KEY_VALUE) that applies because its owner has set none.
pub const DEFAULT_ANNOTATION: &str = "coracle.dev/key-value-default";
/// The label of a generated Deployment whose owner has not selected its stores. An annotation would change its generation.
pub const DEFAULT_LABEL: &str = DEFAULT_ANNOTATION;

/// A value for the cluster backend. It selects the stores that belong to an app; the others belong to the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// `cluster`, which is the default.
    Namespace,
    /// `app:APP`: all stores are the app's.
    Private(&'a str),
    /// `cluster:APP`: only the store `default` is the app's.
    App(&'a str),
    /// `spin:APP`, for an image whose content is unknown. It is `App` for a Spin application, and `Namespace` for any other guest.
    AppIfSpin(&'a str),
}

impl<'a> Scope<'a> {
    /// Returns `None` for a value that selects another backend. The app's name is not validated.
    pub fn parse(value: &'a str) -> Option<Self> {
        let value = value.trim();
        match value.split_once(':') {
            None if value == "cluster" => Some(Self::Namespace),
            Some(("app", app)) => Some(Self::Private(app)),
            Some(("cluster", app)) => Some(Self::App(app)),
            Some(("spin", app)) => Some(Self::AppIfSpin(app)),
            _ => None,
        }
    }

    /// Returns the app that owns the store which a guest opens as `label`, or `None` if the namespace does.
    pub fn owner(self, label: &str, is_spin: bool) -> Option<&'a str> {
        match self {
            Self::Private(app) => Some(app),
            Self::App(app) if label == DEFAULT_STORE => Some(app),
            Self::AppIfSpin(app) if label == DEFAULT_STORE && is_spin => Some(app),
            Self::App(_) | Self::AppIfSpin(_) | Self::Namespace => None,
        }
    }
}

impl fmt::Display for Scope<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace => formatter.write_str("cluster"),
            Self::Private(app) => write!(formatter, "app:{app}"),
            Self::App(app) => write!(formatter, "cluster:{app}"),
            Self::AppIfSpin(app) => write!(formatter, "spin:{app}"),
        }
    }
}

/// Returns the name in the namespace of an app's own store. A guest cannot open a name with a slash, so it collides with none of the
/// namespace's stores.
pub fn app_store(app: &str, label: &str) -> String {
    format!("{app}/{label}")
}
