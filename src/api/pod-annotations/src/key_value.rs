//! The values of [`KEY_VALUE`](crate::KEY_VALUE) for the cluster backend, and the names of apps' own stores.

use std::fmt;

/// Set on each Node, because release 0.2.0 gives a new app its own store only if all Nodes have it.
pub const NODE_ANNOTATION: &str = "coracle.dev/app-key-value";
/// The store that the empty name refers to. wasmCloud's guests open `""`, and Spin's open `"default"`.
pub const DEFAULT_STORE: &str = "default";

/// A value for the cluster backend. It selects the owner of the store `default`; other stores always belong to the
/// namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// `cluster`, which is the default.
    Namespace,
    /// `cluster:APP`.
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
            Some(("cluster", app)) => Some(Self::App(app)),
            Some(("spin", app)) => Some(Self::AppIfSpin(app)),
            _ => None,
        }
    }

    /// Returns the app that owns the store `default` of a guest, or `None` if the namespace does.
    pub fn owner(self, is_spin: bool) -> Option<&'a str> {
        match self {
            Self::App(app) => Some(app),
            Self::AppIfSpin(app) if is_spin => Some(app),
            Self::AppIfSpin(_) | Self::Namespace => None,
        }
    }
}

impl fmt::Display for Scope<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace => formatter.write_str("cluster"),
            Self::App(app) => write!(formatter, "cluster:{app}"),
            Self::AppIfSpin(app) => write!(formatter, "spin:{app}"),
        }
    }
}

/// Returns the name in the namespace of an app's own store `default`. A guest cannot open a name with a slash, so it collides with none
/// of their stores.
pub fn app_store(app: &str) -> String {
    format!("{app}/{DEFAULT_STORE}")
}
