//! The values that [`SQLITE`] and [`BLOBSTORE`] have in common.

use std::collections::BTreeMap;

use crate::{BLOBSTORE, SQLITE, TOPICS, sqlite::CLUSTER};

/// The value for data that is deleted with its container.
pub const TEMPORARY: &str = "temporary";
/// The label of the replicated database that holds an app's blobs. A guest cannot open a label that starts with a dot.
pub const BLOBS_LABEL: &str = ".blobs";

/// The location of a Pod's SQLite databases or blobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement<'a> {
    /// `cluster:APP`. The app is `None` for `cluster` and without the annotation, which both select the Pod's workload.
    Replicated(Option<&'a str>),
    /// [`TEMPORARY`].
    Temporary,
    /// A directory or a URL.
    Other(&'a str),
}

impl<'a> Placement<'a> {
    /// Parses the annotation's value, or its absence. The app's name is not validated.
    pub fn parse(value: Option<&'a str>) -> Self {
        let value = value.map_or(CLUSTER, str::trim);
        match value.split_once(':') {
            None if value == CLUSTER => Self::Replicated(None),
            None if value == TEMPORARY => Self::Temporary,
            Some((CLUSTER, app)) => Self::Replicated(Some(app)),
            _ => Self::Other(value),
        }
    }
}

/// Makes a Pod use the databases, blobs and topics of `app`, where its annotations would select those of its own workload.
pub fn set_owner(annotations: &mut BTreeMap<String, String>, app: &str) {
    for key in [SQLITE.key, BLOBSTORE.key] {
        if Placement::parse(annotations.get(key).map(String::as_str)) == Placement::Replicated(None) {
            annotations.insert(key.to_owned(), format!("{CLUSTER}:{app}"));
        }
    }
    annotations.entry(TOPICS.key.to_owned()).or_insert_with(|| app.to_owned());
}
