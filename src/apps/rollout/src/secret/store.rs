//! The Secret of an app. Every write is conditional on the version that was read, so concurrent commands lose nothing.

use std::collections::BTreeMap;

use component_base::{Entropy, OsEntropy};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    ResourceExt,
    api::{ObjectMeta, PostParams},
};

use super::object_name;
use crate::{AppClient, Error, objects::Objects, workload::APP_LABEL};

/// Marks values that the Pods may not have yet. It is written with them, and removed after the rollout, so that a
/// repeat of an interrupted command finishes it. Its random value identifies the write.
const PENDING_ANNOTATION: &str = "coracle.dev/rollout-pending";
const WRITE_ID_LENGTH: usize = 10;

/// Values by name. `None` stands for an absent secret.
pub type Changes = BTreeMap<String, Option<Vec<u8>>>;

/// A handle on the Secret.
pub struct Store<'a>(pub &'a AppClient);

/// The outcome of [`Store::write`].
pub struct Write {
    /// The earlier values of the secrets that changed.
    pub previous: Changes,
    /// The names of all secrets after the write.
    pub names: Vec<String>,
    pending_before: Option<String>,
    pending: Option<String>,
}

impl Store<'_> {
    /// Returns the Secret, whichever tool created it.
    pub async fn get(&self) -> kube::Result<Option<Secret>> {
        self.0.api().get_opt(&object_name(&self.0.name)).await
    }

    /// Whether the Secret is that of `coracle secret`.
    pub fn owns(&self, secret: &Secret) -> bool {
        secret.labels().get(APP_LABEL).is_some_and(|app| *app == self.0.name)
    }

    /// Applies `changes`, and marks the rollout as pending if they have an effect.
    pub async fn write(&self, changes: &Changes) -> Result<Write, Error> {
        self.modify(|secret| Write::apply(secret, changes)).await
    }

    /// Records that the Pods have the values of `write`.
    pub async fn finish(&self, write: &Write) -> Result<(), Error> {
        self.modify(|secret| write.replace_marker(secret, None)).await
    }

    /// Undoes `write`, except for the secrets that another command has changed since.
    pub async fn restore(&self, write: &Write, changes: &Changes) -> Result<(), Error> {
        self.modify(|secret| write.undo(secret, changes)).await
    }

    /// Edits the Secret, or an empty one, and writes it if that has changed it.
    pub async fn modify<T>(&self, edit: impl Fn(&mut Secret) -> T) -> Result<T, Error> {
        let name = object_name(&self.0.name);
        let parameters = PostParams::default();
        loop {
            let existing = self.get().await?;
            if existing.as_ref().is_some_and(|secret| !self.owns(secret)) {
                return Err(Error::ForeignSecret { namespace: self.0.namespace.clone(), name });
            }

            let is_new = existing.is_none();
            let before = existing.unwrap_or_else(|| self.empty());
            let mut secret = before.clone();
            let outcome = edit(&mut secret);
            if secret == before {
                return Ok(outcome);
            }

            let api = self.0.api::<Secret>();
            let written = if is_new {
                Objects::new(self.0).create_namespace().await?;
                api.create(&parameters, &secret).await
            } else {
                api.replace(&name, &parameters, &secret).await
            };
            match written {
                Ok(_) => return Ok(outcome),
                // Another command has made progress, so this needs no backoff.
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn empty(&self) -> Secret {
        let labels = BTreeMap::from([(APP_LABEL.to_owned(), self.0.name.clone())]);
        let metadata =
            ObjectMeta { name: Some(object_name(&self.0.name)), labels: Some(labels), ..ObjectMeta::default() };
        Secret { metadata, ..Secret::default() }
    }
}

impl Write {
    /// Whether this write or an earlier one still needs a rollout.
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    fn apply(secret: &mut Secret, changes: &Changes) -> Self {
        let pending_before = marker(secret);
        let mut previous = Changes::new();
        for (name, value) in changes {
            if get(secret, name) != *value {
                previous.insert(name.clone(), get(secret, name));
                set(secret, name, value.clone());
            }
        }

        if !previous.is_empty() {
            secret.annotations_mut().insert(PENDING_ANNOTATION.to_owned(), OsEntropy.suffix(WRITE_ID_LENGTH));
        }
        Self { previous, names: names(secret), pending_before, pending: marker(secret) }
    }

    fn undo(&self, secret: &mut Secret, changes: &Changes) {
        for (name, value) in &self.previous {
            if changes.get(name) == Some(&get(secret, name)) {
                set(secret, name, value.clone());
            }
        }
        self.replace_marker(secret, self.pending_before.clone());
    }

    /// Leaves the marker of a later write, whose rollout may never happen.
    fn replace_marker(&self, secret: &mut Secret, new: Option<String>) {
        if !self.is_pending() || marker(secret) != self.pending {
            return;
        }
        match new {
            Some(new) => secret.annotations_mut().insert(PENDING_ANNOTATION.to_owned(), new),
            None => secret.annotations_mut().remove(PENDING_ANNOTATION),
        };
    }
}

/// Returns the sorted keys of a Secret.
pub fn names(secret: &Secret) -> Vec<String> {
    secret.data.iter().flat_map(BTreeMap::keys).cloned().collect()
}

/// Returns the ID of the write whose rollout is pending.
pub fn marker(secret: &Secret) -> Option<String> {
    secret.annotations().get(PENDING_ANNOTATION).cloned()
}

fn get(secret: &Secret, name: &str) -> Option<Vec<u8>> {
    Some(secret.data.as_ref()?.get(name)?.0.clone())
}

fn set(secret: &mut Secret, name: &str, value: Option<Vec<u8>>) {
    let data = secret.data.get_or_insert_default();
    match value {
        Some(value) => data.insert(name.to_owned(), ByteString(value)),
        None => data.remove(name),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(pairs: &[(&str, &str)]) -> Changes {
        pairs.iter().map(|(name, value)| (name.to_string(), Some(value.as_bytes().to_vec()))).collect()
    }

    #[test]
    fn unchanged_value_is_pending_until_its_rollout_has_finished() {
        let mut secret = Secret::default();
        let token = changes(&[("TOKEN", "1")]);
        Write::apply(&mut secret, &token);

        let repeat = Write::apply(&mut secret, &token);
        assert!(repeat.previous.is_empty() && repeat.is_pending());
        repeat.replace_marker(&mut secret, None);
        assert!(!Write::apply(&mut secret, &token).is_pending());
    }

    #[test]
    fn undoing_a_write_keeps_a_later_one() {
        let mut secret = Secret::default();
        Write::apply(&mut secret, &changes(&[("A", "old"), ("B", "old")]));
        let failed = changes(&[("A", "bad"), ("B", "bad"), ("C", "bad")]);
        let write = Write::apply(&mut secret, &failed);
        let later = Write::apply(&mut secret, &changes(&[("B", "later")]));

        write.undo(&mut secret, &failed);
        assert_eq!(names(&secret), ["A", "B"]);
        assert_eq!(get(&secret, "A").unwrap(), b"old");
        assert_eq!(get(&secret, "B").unwrap(), b"later");
        assert_eq!(marker(&secret), later.pending);
    }
}
