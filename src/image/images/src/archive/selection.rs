//! Selects the images of an archive by name.

use std::collections::{BTreeMap, BTreeSet};

use image_reference::{Reference, normalize};
use oci::{ANNOTATION_REF_NAME, Descriptor, Digest};

use super::ArchiveError;
use crate::layout;

/// The annotation in which containerd and Docker store an image's name.
pub const IMAGE_NAME: &str = "io.containerd.image.name";
/// Annotations of attestations and signatures, which an index lists beside the image that they describe.
const SUBJECT: [&str; 2] = ["io.containerd.manifest.subject", "vnd.docker.reference.digest"];

/// Returns the entry to import as `name`: the image with that name or digest, or else the archive's only image.
///
/// # Errors
/// Fails if the archive has several images and none is the named one.
pub fn named<'a>(entries: &'a [Descriptor], name: &Reference) -> Result<&'a Descriptor, ArchiveError> {
    let images = images(entries);
    let matching = |matches: &dyn Fn(&Descriptor) -> bool| {
        Some(images.iter().copied().filter(|entry| matches(entry)).collect::<Vec<_>>()).filter(|all| !all.is_empty())
    };

    let wanted = name.normalized();
    let found = match name.digest() {
        Some(digest) => matching(&|entry| entry.digest.to_string() == digest),
        None => matching(&|entry| embedded_name(entry).as_ref() == Some(&wanted))
            .or_else(|| matching(&|entry| embedded_name(entry).is_none() && ref_name(entry) == name.tag()))
            .or_else(|| matching(&|_| true).filter(|all| is_one_image(all))),
    };

    let Some(found) = found else {
        let digests: BTreeSet<Digest> = images.iter().map(|entry| entry.digest).collect();
        let labels: Vec<String> = images.iter().map(|entry| label(entry)).collect();
        return Err(ArchiveError::NoSuchImage { name: wanted, count: digests.len(), labels });
    };
    for_this_node(&wanted, &found)
}

/// A name, and its entry or the reason why it has none for this node.
pub type NamedEntry<'a> = (String, Result<&'a Descriptor, ArchiveError>);

/// Returns every name in the archive with its entry. Images without a name are skipped.
///
/// # Errors
/// Fails if no image has a name.
pub fn all(entries: &[Descriptor]) -> Result<Vec<NamedEntry<'_>>, ArchiveError> {
    let mut by_name = BTreeMap::<String, Vec<&Descriptor>>::new();
    for entry in images(entries) {
        match embedded_name(entry) {
            Some(name) => by_name.entry(name).or_default().push(entry),
            None => tracing::warn!(digest = %entry.digest, "skipping an archived image without a name"),
        }
    }
    if by_name.is_empty() {
        return Err(ArchiveError::UnnamedImages);
    }

    let selected = by_name.into_iter().map(|(name, entries)| (name.clone(), for_this_node(&name, &entries)));
    Ok(selected.collect())
}

fn images(entries: &[Descriptor]) -> Vec<&Descriptor> {
    entries.iter().filter(|entry| !SUBJECT.iter().any(|key| entry.annotations.contains_key(*key))).collect()
}

/// Returns the entry's normalized name.
fn embedded_name(entry: &Descriptor) -> Option<String> {
    let name = entry.annotations.get(IMAGE_NAME).map(String::as_str);
    normalize(name.or(ref_name(entry).filter(|name| name.contains(['/', ':'])))?).ok()
}

/// Returns a whole name for Podman, and only a tag for most other tools.
fn ref_name(entry: &Descriptor) -> Option<&str> {
    entry.annotations.get(ANNOTATION_REF_NAME).map(String::as_str)
}

/// Returns the entry's name, or else its tag or digest.
fn label(entry: &Descriptor) -> String {
    embedded_name(entry).or(ref_name(entry).map(str::to_owned)).unwrap_or_else(|| entry.digest.to_string())
}

/// Returns whether the entries are one image under several names, or the platforms of one image.
fn is_one_image(entries: &[&Descriptor]) -> bool {
    let distinct = |key: fn(&Descriptor) -> Option<String>| {
        entries.iter().map(|entry| key(entry)).collect::<BTreeSet<Option<String>>>()
    };
    let digests = distinct(|entry| Some(entry.digest.to_string()));
    let names = distinct(|entry| embedded_name(entry).or_else(|| ref_name(entry).map(str::to_owned)));
    let platforms = distinct(|entry| entry.platform.as_ref().map(ToString::to_string));
    digests.len() == 1 || (names.len() == 1 && platforms.len() == digests.len() && !platforms.contains(&None))
}

/// Selects among the entries that share `name`.
fn for_this_node<'a>(name: &str, entries: &[&'a Descriptor]) -> Result<&'a Descriptor, ArchiveError> {
    if !is_one_image(entries) {
        return Err(ArchiveError::AmbiguousName(name.to_owned()));
    }
    if let Some(first) = entries.first().filter(|first| entries.iter().all(|entry| entry.digest == first.digest)) {
        return Ok(first);
    }

    let digest = layout::select_entry(name, &Vec::from_iter(entries.iter().copied().cloned()))?;
    Ok(entries.iter().find(|entry| entry.digest == digest).expect("it was selected from them"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn entry(content: &str, annotations: Value) -> Descriptor {
        serde_json::from_value(json!({"digest": Digest::of(content.as_bytes()), "annotations": annotations})).unwrap()
    }

    fn on(platform: Value, entry: Descriptor) -> Descriptor {
        Descriptor { platform: serde_json::from_value(platform).unwrap(), ..entry }
    }

    /// Returns the position of the selected entry.
    fn select(entries: &[Descriptor], name: &str) -> Result<usize, String> {
        let selected = named(entries, &name.parse().unwrap()).map_err(|error| error.to_string())?;
        Ok(entries.iter().position(|entry| std::ptr::eq(entry, selected)).unwrap())
    }

    #[test]
    fn name_selects_only_the_image_that_has_it() {
        let entries = [
            entry("shop", json!({IMAGE_NAME: "a.test/shop:1", ANNOTATION_REF_NAME: "1"})),
            entry("cache", json!({IMAGE_NAME: "a.test/cache:1", ANNOTATION_REF_NAME: "1"})),
            entry("podman", json!({ANNOTATION_REF_NAME: "docker.io/library/db:1"})),
            entry("oras", json!({ANNOTATION_REF_NAME: "v2"})),
            entry("unnamed", json!({})),
        ];
        let by_digest = format!("any@{}", Digest::of(b"unnamed"));
        for (name, position) in [("a.test/cache:1", 1), ("db:1", 2), ("any:v2", 3), (&by_digest, 4)] {
            assert_eq!(select(&entries, name), Ok(position), "{name}");
        }

        let error = select(&entries, "cache:1").unwrap_err();
        assert!(error.contains("5 images") && error.contains("a.test/shop:1, a.test/cache:1"), "{error}");
        let names: Vec<String> = all(&entries).unwrap().into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["a.test/cache:1", "a.test/shop:1", "docker.io/library/db:1"]);
    }

    #[test]
    fn only_image_takes_any_tag_but_no_other_digest() {
        let entries = [
            entry("attestation", json!({SUBJECT[0]: Digest::of(b"app")})),
            entry("app", json!({IMAGE_NAME: "app:1"})),
            entry("app", json!({IMAGE_NAME: "app:latest"})),
        ];
        assert_eq!(select(&entries, "renamed:2"), Ok(1));
        assert!(select(&entries, &format!("app@{}", Digest::of(b"other"))).is_err());
    }

    #[test]
    fn platforms_of_one_image_are_selected_but_different_images_are_not() {
        let windows = json!({"os": "windows"});
        let wasm = json!({"os": "wasip2", "architecture": "wasm"});
        let pair = |first: Value, second: Value| {
            [on(windows.clone(), entry("first", first)), on(wasm.clone(), entry("second", second))]
        };
        assert_eq!(select(&pair(json!({}), json!({})), "app"), Ok(1));
        assert_eq!(select(&pair(json!({IMAGE_NAME: "app"}), json!({IMAGE_NAME: "app"})), "app"), Ok(1));
        assert!(select(&pair(json!({IMAGE_NAME: "a"}), json!({IMAGE_NAME: "b"})), "app").is_err());

        let ambiguous = ["first", "second"].map(|content| entry(content, json!({IMAGE_NAME: "app"})));
        assert!(select(&ambiguous, "app").unwrap_err().contains("several different images"));
        assert!(select(&["first", "second"].map(|content| entry(content, json!({}))), "app").is_err());
    }
}
