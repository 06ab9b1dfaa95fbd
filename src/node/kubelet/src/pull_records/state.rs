//! The pull records and their on-disk format, without I/O.

use std::{
    collections::{BTreeMap, HashSet},
    io,
    sync::{Arc, Weak},
};

use cri::v1;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::credentials::CredentialId;

/// Maximum credentials per image. The oldest ones must be verified again.
const CREDENTIALS_MAX: usize = 100;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct State {
    /// The credentials that may use each restricted image, by image ID.
    restricted: BTreeMap<String, Vec<CredentialId>>,
    intents: Vec<Intent>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Intent {
    /// The normalized name that is pulled. `None` stands for all images.
    name: Option<String>,
    /// The ID of the public image that had this name before the pull, and that stays public.
    #[serde(rename = "openImage")]
    public_image: Option<String>,
    /// Dangling once the intent is abandoned.
    #[serde(skip)]
    pull: Weak<PublicImages>,
}

type PublicImages = Mutex<HashSet<String>>;

/// A pull in flight, with the IDs of the images that it must leave public. Dropping it abandons its intent.
pub struct PendingPull(Arc<PublicImages>);

impl Intent {
    fn covers(&self, image: &v1::Image) -> bool {
        self.name.as_ref().is_none_or(|name| has_name(image, name)) && self.public_image.as_ref() != Some(&image.id)
    }
}

impl State {
    /// Returns the state for lost records, in which any image may be private.
    pub fn all_restricted() -> Self {
        Self { intents: vec![Intent { name: None, public_image: None, pull: Weak::new() }], ..Self::default() }
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        Ok(serde_json::from_slice(bytes)?)
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings")
    }

    pub fn is_empty(&self) -> bool {
        self.restricted.is_empty() && self.intents.is_empty()
    }

    /// Returns whether every Pod may use `image`. Runtimes pin the images that an administrator has imported.
    pub fn is_public(&self, image: &v1::Image) -> bool {
        image.pinned
            || !self.restricted.contains_key(&image.id) && !self.intents.iter().any(|intent| intent.covers(image))
    }

    pub fn is_granted(&self, id: &str, credential: &CredentialId) -> bool {
        self.restricted.get(id).into_iter().flatten().any(|granted| credential.matches(granted))
    }

    pub fn has_owner(&self, id: &str, owner_uid: &str) -> bool {
        self.restricted.get(id).into_iter().flatten().any(|granted| granted.owner_uid == owner_uid)
    }

    pub fn grant_if_restricted(&mut self, id: &str, credential: CredentialId) {
        let Some(granted) = self.restricted.get_mut(id) else { return };
        granted.retain(|older| older.owner_uid != credential.owner_uid);
        granted.push(credential);
        granted.drain(..granted.len().saturating_sub(CREDENTIALS_MAX));
    }

    /// Drops the records of images that are not among `images`, and restricts those that abandoned intents cover.
    pub fn reconcile(&mut self, images: &[v1::Image]) {
        let present: HashSet<&String> = images.iter().map(|image| &image.id).collect();
        self.restricted.retain(|id, _| present.contains(id));

        for abandoned in self.intents.extract_if(.., |intent| intent.pull.strong_count() == 0) {
            for image in images.iter().filter(|image| abandoned.covers(image)) {
                self.restricted.entry(image.id.clone()).or_default();
            }
        }
    }

    /// Adds the intent to pull the valid reference `name` with credentials.
    pub fn begin(&mut self, images: &[v1::Image], name: &str) -> PendingPull {
        let name = image_reference::normalize(name).unwrap_or_else(|_| name.to_owned());
        let public = || images.iter().filter(|image| self.is_public(image));
        let public_image = public().find(|image| has_name(image, &name)).map(|image| image.id.clone());
        let pull = Arc::new(PublicImages::new(public().map(|image| image.id.clone()).collect()));

        self.intents.push(Intent { name: Some(name), public_image, pull: Arc::downgrade(&pull) });
        PendingPull(pull)
    }

    /// Records that `credential` has pulled the image `reference`. An image that was public before stays public.
    pub fn finish(&mut self, pull: PendingPull, images: &[v1::Image], reference: &str, credential: CredentialId) {
        self.intents.retain(|intent| intent.pull.as_ptr() != Arc::as_ptr(&pull.0));
        let id = resolve(images, reference);
        if !pull.0.lock().contains(id) {
            self.restricted.entry(id.to_owned()).or_default();
            self.grant_if_restricted(id, credential);
        }
    }

    /// Records that the image `reference` was pulled without a pull secret. Pulls in flight no longer restrict it.
    pub fn mark_public(&mut self, images: &[v1::Image], reference: &str) {
        let id = resolve(images, reference);
        self.restricted.remove(id);

        let image = images.iter().find(|image| image.id == id);
        for intent in &mut self.intents {
            if let Some(public) = intent.pull.upgrade() {
                public.lock().insert(id.to_owned());
            }
            if image.is_some_and(|image| intent.covers(image)) {
                intent.public_image = Some(id.to_owned());
            }
        }
    }
}

fn has_name(image: &v1::Image, name: &str) -> bool {
    image.repo_tags.iter().chain(&image.repo_digests).any(|own| own == name)
}

/// Returns the image ID for the result of a pull, which CRI allows to be an ID or a digest reference.
fn resolve<'a>(images: &'a [v1::Image], reference: &'a str) -> &'a str {
    images.iter().find(|image| has_name(image, reference)).map_or(reference, |image| &image.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "registry.example/app:v1";

    fn image(id: &str, tag: &str) -> v1::Image {
        v1::Image { id: id.to_owned(), repo_tags: vec![tag.to_owned()], ..Default::default() }
    }

    fn credential(owner_uid: &str, hash: &str) -> CredentialId {
        CredentialId { owner_uid: owner_uid.to_owned(), hash: hash.to_owned() }
    }

    fn restarted(state: &State) -> State {
        State::decode(&state.encode()).expect("its own encoding")
    }

    #[test]
    fn image_is_restricted_to_the_same_secret_or_credentials() {
        let mut state = State::default();
        let images = [image("id", NAME)];
        let pull = state.begin(&[], NAME);
        assert!(!state.is_public(&images[0]), "the image appears before the pull returns");
        state.finish(pull, &images, "id", credential("secret", "hash"));

        let state = restarted(&state);
        assert!(!state.is_public(&images[0]));
        let is_granted = |secret, hash| state.is_granted("id", &credential(secret, hash));
        assert!(is_granted("secret", "rotated") && is_granted("copy", "hash") && !is_granted("other", "other"));
    }

    #[test]
    fn interrupted_pull_leaves_its_image_restricted() {
        let mut state = State::default();
        let _pull = state.begin(&[], NAME);

        let mut state = restarted(&state);
        let images = [image("id", NAME), image("other", "other.example/app:v1")];
        assert_eq!(images.each_ref().map(|image| state.is_public(image)), [false, true]);
        state.reconcile(&images);
        assert!(!state.is_public(&image("id", "the tag has moved")));
        state.reconcile(&[]);
        assert!(state.is_empty());
    }

    #[test]
    fn public_image_stays_public_when_pulled_with_credentials() {
        for name in [NAME, "other.example/app:v1"] {
            let mut state = State::default();
            let images = [image("id", name)];
            let pull = state.begin(&images, NAME);
            assert!(state.is_public(&images[0]));
            state.finish(pull, &images, "id", credential("secret", "hash"));
            assert!(state.is_empty());
        }
    }

    #[test]
    fn anonymous_pull_makes_an_image_public_despite_a_concurrent_pull_with_credentials() {
        for succeeds in [true, false] {
            let mut state = State::default();
            let images = [image("id", NAME)];
            let pull = state.begin(&[], NAME);
            state.mark_public(&images, "id");
            assert!(state.is_public(&images[0]));

            if succeeds {
                state.finish(pull, &images, "id", credential("secret", "hash"));
            } else {
                drop(pull);
            }
            state.reconcile(&images);
            assert!(state.is_empty());
        }
    }

    #[test]
    fn lost_records_restrict_all_but_pinned_images_until_they_are_pulled() {
        let mut state = State::all_restricted();
        let images = [image("id", NAME), v1::Image { pinned: true, ..image("imported", "a") }];
        state.reconcile(&images);
        assert_eq!(images.each_ref().map(|image| state.is_public(image)), [false, true]);
        state.mark_public(&images, "id");
        assert!(state.is_public(&images[0]));
    }

    #[test]
    fn stored_sample_opens() {
        let state = State::decode(include_bytes!("../../testdata/image-pulls.json")).expect("a valid sample");
        assert!(state.is_granted("sha256:01", &credential("other", "02")));
        assert_eq!(["sha256:03", "sha256:04"].map(|id| state.is_public(&image(id, NAME))), [true, false]);
    }
}
