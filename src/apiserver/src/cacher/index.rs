//! The indexes that narrow a list or a watch down without looking at other objects.

use super::Entry;

/// An indexed property of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Index {
    /// The cache key.
    Key,
    /// `spec.nodeName`. It is empty for an unscheduled Pod.
    Node,
    /// The namespace.
    Namespace,
}

impl Index {
    pub(super) const ALL: [Self; 3] = [Self::Key, Self::Node, Self::Namespace];

    /// Returns the property's value for `entry`.
    pub(super) fn value(self, entry: &Entry) -> &str {
        match self {
            Self::Key => &entry.key,
            Self::Node => entry.field("spec.nodeName"),
            Self::Namespace => entry.namespace(),
        }
    }
}

/// An index and the value that all selected objects have for it.
pub type IndexValue = (Index, String);

/// The namespace scope of a list or watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All namespaces, or a cluster-scoped resource.
    All,
    /// A single namespace.
    Namespace(String),
}

impl Scope {
    /// Returns whether the cache key `key` is in scope.
    pub fn contains(&self, key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Namespace(namespace) => {
                key.strip_prefix(namespace.as_str()).is_some_and(|rest| rest.starts_with('/'))
            }
        }
    }

    /// Returns the common prefix of the cache keys in scope.
    pub fn prefix(&self) -> String {
        match self {
            Self::All => String::new(),
            Self::Namespace(namespace) => format!("{namespace}/"),
        }
    }
}
