use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SignatureAlgorithm};

use super::*;

fn key_pair(algorithm: &'static SignatureAlgorithm) -> (PrivateKey, PublicKeys) {
    let pair = KeyPair::generate_for(algorithm).unwrap();
    (PrivateKey::from_pem(&pair.serialize_pem()).unwrap(), PublicKeys::from_pem(&pair.public_key_pem()).unwrap())
}

fn time(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn pod(image: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"image": image}]}})
}

fn version(image: &str, second: i64, key: Option<&PrivateKey>) -> Artifact {
    let stamp = Stamp { name: "shop", created: time(second), timeout: DEFAULT_TIMEOUT, is_confirmed: false, key };
    Artifact::new(Artifact::pack(&[pod(image)]).unwrap(), &[], &stamp).unwrap()
}

fn pinned(name: &str) -> String {
    format!("app@{}", Digest::of(name.as_bytes()))
}

pub(crate) fn tarball(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, path, text.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    std::io::Write::write_all(&mut encoder, bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn site_with_keys_admits_only_what_one_of_them_has_signed_for_the_channel() {
    for algorithm in [&PKCS_ED25519, &PKCS_ECDSA_P256_SHA256] {
        let (key, keys) = key_pair(algorithm);
        let (other_key, _) = key_pair(algorithm);
        let signed = version(&pinned("a"), 10, Some(&key));
        let admit = |artifact: &Artifact| artifact.admit("shop", Some(&keys), None);

        assert_eq!(admit(&signed).unwrap()[0].object, pod(&pinned("a")));
        assert!(matches!(admit(&version(&pinned("a"), 10, None)), Err(ArtifactError::Unsigned)));
        assert!(matches!(admit(&version(&pinned("a"), 10, Some(&other_key))), Err(ArtifactError::Untrusted)));
        assert!(matches!(admit(&version("app:v1", 10, Some(&key))), Err(ArtifactError::Unpinned(_))));
        assert!(matches!(signed.admit("other", Some(&keys), None), Err(ArtifactError::Untrusted)));

        let altered = Artifact { content: version(&pinned("b"), 10, None).content, ..signed.clone() };
        assert!(matches!(admit(&altered), Err(ArtifactError::Untrusted)));
        let text =
            str::from_utf8(&signed.manifest.content).unwrap().replace(&time(10).to_string(), &time(30).to_string());
        let postdated = Artifact { manifest: Document::parse(text.into(), None).unwrap(), ..signed.clone() };
        assert!(matches!(admit(&postdated), Err(ArtifactError::Untrusted)));
    }
}

#[test]
fn older_version_is_rejected_until_it_is_stamped_again() {
    let (key, keys) = key_pair(&PKCS_ED25519);
    for keys in [None, Some(&keys)] {
        let admit = |second| version(&pinned("a"), second, Some(&key)).admit("shop", keys, Some(time(20)));
        assert!(matches!(admit(10), Err(ArtifactError::Older { .. })));
        assert!(admit(30).is_ok());
    }
}

#[test]
fn tarball_yields_the_objects_of_its_visible_manifest_files() {
    let pod = pod("app").to_string();
    let files = [("./a/b.json", &*pod), ("c.yml", "# none"), (".github/ci.yaml", "on: push"), ("README.md", "text")];
    assert_eq!(unpack(&gzip(&tarball(&files))).unwrap().len(), 1);
}

#[test]
fn empty_partial_or_unreadable_tarball_is_rejected() {
    let pod = pod("app").to_string();
    let release = release("app", &json!({})).to_string();
    let whole = tarball(&[("a.json", &pod), ("b.json", &pod)]);
    let compressed = gzip(&whole);
    for (content, expected) in [
        (Vec::new(), "not a gzipped tarball"),
        (compressed[..compressed.len() - 4].to_vec(), "not a gzipped tarball"),
        (gzip(&whole[..1550]), "b.json: it is not a whole text file"),
        (gzip(&tarball(&[])), "no manifests"),
        (gzip(&tarball(&[("a.json", &pod), ("b.yaml", "\n")])), "b.yaml: it is empty"),
        (gzip(&tarball(&[("a.json", &pod), ("b.yaml", "kind: [")])), "failed to parse b.yaml"),
        (gzip(&tarball(&[("a.json", &pod), ("b.json", &release)])), "a channel of its own"),
        (gzip(&vec![0; CONTENT_BYTES_MAX + 1]), "exceed"),
    ] {
        let error = unpack(&content).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn only_the_signer_can_confirm_a_signed_version() {
    let (key, keys) = key_pair(&PKCS_ED25519);
    let stamp =
        Stamp { name: "shop", created: time(10), timeout: DEFAULT_TIMEOUT, is_confirmed: true, key: Some(&key) };
    let confirmed = Artifact::new(Artifact::pack(&[pod(&pinned("a"))]).unwrap(), &[], &stamp).unwrap();
    assert!(confirmed.is_confirmed());
    confirmed.admit("shop", Some(&keys), None).unwrap();

    let signed = version(&pinned("a"), 10, Some(&key));
    assert!(!signed.is_confirmed());
    for value in ["", &signed.manifest.annotations[SIGNATURE]] {
        let annotations = [
            (ANNOTATION_CREATED, time(10).to_string()),
            (SIGNATURE, signed.manifest.annotations[SIGNATURE].clone()),
            ("dev.coracle.confirmation", value.to_owned()),
        ];
        let manifest = Document::image(&Descriptor::of(CONFIG_TYPE, CONFIG), &[], &annotations.into());
        let forged = Artifact { manifest, ..signed.clone() };
        assert!(matches!(forged.admit("shop", Some(&keys), None), Err(ArtifactError::Untrusted)));
    }
}
