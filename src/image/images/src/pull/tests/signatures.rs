//! Tests stores that require signatures.

use std::fs;

use serde_json::{Value, json};
use test_support::require_root;

use super::*;
use crate::{
    ExtractedArchive, SignatureError,
    signatures::testing::{Artifact, Signer},
    testing::COMPILER,
};

const TRUSTED: Signer = Signer(1);
const OTHER: Signer = Signer(2);

fn store_trusting(signer: Signer, dir: &Path) -> Store {
    let config = Config::new(dir.join("images"), COMPILER, Arc::new(SystemClock));
    Store::open(Config { signature_keys: Some(signer.keys()), ..config }).expect("a store")
}

fn name(registry: &FakeRegistry) -> String {
    format!("{}/app:v1", registry.host())
}

fn digest_of_v1(registry: &FakeRegistry) -> Digest {
    Digest::of(&registry.get("/v2/app/manifests/v1"))
}

async fn pull(store: &Store, registry: &FakeRegistry) -> Result<ImageRecord, ImageError> {
    store.pull(&name(registry), None, &plain(registry.host())).await
}

fn put_artifact(registry: &FakeRegistry, reference: &str, artifact: &Artifact) {
    put_blob(registry, &Digest::of(&artifact.layer), &artifact.layer);
    registry.put(format!("/v2/app/manifests/{reference}"), OCI_MANIFEST, artifact.manifest_bytes());
}

fn sign(registry: &FakeRegistry, signer: Signer, subject: &Digest) {
    put_artifact(registry, &subject.signature_tag(), &signer.simple_signing(subject));
}

/// Serves `artifacts`, and returns an index of them.
fn put_referrers(registry: &FakeRegistry, artifacts: &[Artifact]) -> Vec<u8> {
    let put = |artifact: &Artifact| {
        let digest = Digest::of(&artifact.manifest_bytes());
        put_artifact(registry, &digest.to_string(), artifact);
        json!({"digest": digest})
    };
    json!({"schemaVersion": 2, "manifests": artifacts.iter().map(put).collect::<Value>()}).to_string().into()
}

fn attach(registry: &FakeRegistry, subject: &Digest, artifacts: &[Artifact]) {
    registry.put(format!("/v2/app/referrers/{subject}"), OCI_INDEX, put_referrers(registry, artifacts));
}

#[track_caller]
fn problem<T: std::fmt::Debug>(result: Result<T, ImageError>) -> SignatureError {
    match result {
        Err(ImageError::Signature { problem, .. }) => problem,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn signature_is_found_in_every_location() {
    let locations: [fn(&FakeRegistry, &Digest); 5] = [
        |registry, id| sign(registry, TRUSTED, id),
        |registry, id| attach(registry, id, &[OTHER.bundle(id), TRUSTED.bundle(id)]),
        |registry, id| attach(registry, id, &[TRUSTED.simple_signing(id)]),
        |registry, id| {
            let index = put_referrers(registry, &[TRUSTED.bundle(id)]);
            registry.put(format!("/v2/app/manifests/{}", id.referrers_tag()), OCI_INDEX, index);
        },
        |registry, id| {
            let link = "link: </v2/app/referrers/x?last=1>; rel=\"next\"\r\n";
            registry.respond_next("/referrers/", 1, "200 OK", link, r#"{"schemaVersion": 2, "manifests": []}"#);
            attach(registry, id, &[TRUSTED.bundle(id)]);
        },
    ];

    for attach_signature in locations {
        let dir = dir();
        let store = store_trusting(TRUSTED, dir.path());
        let registry = wasm_registry(MODULE);
        attach_signature(&registry, &digest_of_v1(&registry));

        pull(&store, &registry).await.expect("pull succeeds");
        store.resolve(&name(&registry)).await.expect("the stored signature is valid");

        registry.take_requests();
        pull(&store, &registry).await.expect("pull succeeds");
        assert_eq!(registry.take_request_lines(), ["HEAD /v2/app/manifests/v1"]);
    }
}

#[tokio::test]
async fn rejection_names_its_cause_and_downloads_no_layer() {
    let dir = dir();
    let store = store_trusting(TRUSTED, dir.path());
    let registry = wasm_registry(MODULE);
    let id = digest_of_v1(&registry);
    assert_eq!(problem(pull(&store, &registry).await), SignatureError::Unsigned);

    attach(&registry, &id, &[TRUSTED.statement(&id, "https://slsa.dev/provenance/v1")]);
    assert_eq!(problem(pull(&store, &registry).await), SignatureError::Unsigned);

    sign(&registry, OTHER, &id);
    assert_eq!(problem(pull(&store, &registry).await), SignatureError::Untrusted);

    let signed = Digest::of(b"the original");
    attach(&registry, &id, &[TRUSTED.bundle(&signed)]);
    assert_eq!(
        problem(pull(&store, &registry).await),
        SignatureError::OtherDigest { signed: signed.into(), actual: id }
    );

    assert!(!registry.take_requests().iter().any(|path| path.contains(&Digest::of(MODULE).hex())));
    assert!(store.list().is_empty());
}

#[tokio::test]
async fn signed_manifest_with_other_layer_is_altered() {
    require_root!();
    let original = image(&[layer(&[TarEntry::File("a", "original")])], json!({}));
    let replaced = |content: &[u8]| {
        let registry = linux_registry(&original);
        put_blob(&registry, &Digest::of(&original.layers[0]), content);
        registry
    };
    let not_an_archive = vec![b'x'; original.layers[0].len()];

    for registry in
        [wasm_registry(b"\0asm\x01\0\0\x01"), replaced(&layer(&[TarEntry::File("a", "b")])), replaced(&not_an_archive)]
    {
        let dir = dir();
        sign(&registry, TRUSTED, &digest_of_v1(&registry));
        let pulled = pull(&store_trusting(TRUSTED, dir.path()), &registry).await;
        assert!(matches!(problem(pulled), SignatureError::WrongContent(_)));
    }
}

#[tokio::test]
async fn either_the_index_or_the_platform_manifest_may_be_signed() {
    for signs_index in [true, false] {
        let dir = dir();
        let registry = wasm_registry(MODULE);
        let id = digest_of_v1(&registry);
        registry.put(format!("/v2/app/manifests/{id}"), OCI_MANIFEST, registry.get("/v2/app/manifests/v1"));
        let index = json!({"schemaVersion": 2, "manifests": [{"digest": id}]});
        registry.put("/v2/app/manifests/v1", OCI_INDEX, index.to_string().into());
        sign(&registry, TRUSTED, &if signs_index { digest_of_v1(&registry) } else { id });

        pull(&store_trusting(TRUSTED, dir.path()), &registry).await.expect("pull succeeds");
        store_trusting(TRUSTED, dir.path()).resolve(&id.to_string()).await.expect("the signature is stored");
    }
}

#[tokio::test]
async fn stored_image_is_checked_against_the_current_keys() {
    let dir = dir();
    let registry = wasm_registry(MODULE);
    let name = name(&registry);
    let id = pull(&store(dir.path()), &registry).await.expect("pull succeeds").id;
    assert!(!registry.take_requests().iter().any(|path| path.contains("/referrers/") || path.ends_with(".sig")));

    let store = store_trusting(TRUSTED, dir.path());
    assert_eq!(problem(store.resolve(&name).await), SignatureError::Unsigned);
    assert_eq!(problem(store.mount_files(&name, dir.path(), None)), SignatureError::Unsigned);
    assert_eq!(problem(pull(&store, &registry).await), SignatureError::Unsigned);

    attach(&registry, &id, &[OTHER.bundle(&id), TRUSTED.bundle(&id)]);
    pull(&store, &registry).await.expect("the image has been signed");
    drop(store);

    store_trusting(OTHER, dir.path()).resolve(&name).await.expect("both signatures are stored");
    assert_eq!(problem(store_trusting(Signer(3), dir.path()).resolve(&name).await), SignatureError::Untrusted);
}

#[tokio::test]
async fn failed_lookup_is_not_reported_as_unsigned() {
    let dir = dir();
    let registry = wasm_registry(MODULE);
    let fail_lookup = || registry.respond_next("/referrers/", 1, "429 Too Many Requests", "retry-after: 3600\r\n", "");

    fail_lookup();
    let error = pull(&store_trusting(TRUSTED, dir.path()), &registry).await.expect_err("must fail");
    assert!(matches!(error, ImageError::Connection { .. }), "{error}");

    pull(&store(dir.path()), &registry).await.expect("pull succeeds");
    fail_lookup();
    let error = pull(&store_trusting(TRUSTED, dir.path()), &registry).await.expect_err("must fail");
    assert!(matches!(error, ImageError::StoredSignature { .. }), "{error}");
}

#[tokio::test]
async fn mirror_without_signatures_falls_back_to_the_registry() {
    let dir = dir();
    let store = store_trusting(TRUSTED, dir.path());
    let mirror = wasm_registry(MODULE);
    let origin = wasm_registry(MODULE);
    let file = dir.path().join("registries.yaml");
    fs::write(&file, format!("mirrors: {{'{}': {{endpoint: ['http://{}']}}}}", origin.host(), mirror.host())).unwrap();
    let registries = Registries { file: Some(file), ..Registries::default() };

    sign(&origin, OTHER, &digest_of_v1(&origin));
    assert_eq!(problem(store.pull(&name(&origin), None, &registries).await), SignatureError::Untrusted);
    assert!(!mirror.take_requests().is_empty());

    sign(&origin, TRUSTED, &digest_of_v1(&origin));
    store.pull(&name(&origin), None, &registries).await.expect("pull succeeds");
}

#[tokio::test]
async fn spin_package_is_rejected_because_no_digest_pins_it() {
    let dir = dir();
    let packages = FakeRegistry::start();
    let manifest = format!(
        "spin_manifest_version = 2\n[application]\nname = 'app'\n[[trigger.http]]\nroute = '/'\ncomponent = 'a'\n\
         [component.a]\nsource = {{registry = '{}', package = 'acme:a', version = '1.0.0'}}\n",
        packages.host()
    );
    let layers = [layer(&[TarEntry::File("spin.toml", &manifest)])];
    let config = json!({"os": "wasip1", "architecture": "wasm"});
    let registry = linux_registry(&crate::testing::image_with_config(&layers, config));
    sign(&registry, TRUSTED, &digest_of_v1(&registry));
    let expected = SignatureError::UnpinnedPackage("acme:a".to_owned());

    assert_eq!(problem(pull(&store_trusting(TRUSTED, dir.path()), &registry).await), expected);
    assert_eq!(packages.take_requests(), [""; 0]);

    // The same holds if the package was downloaded before the node had keys.
    let package = json!({"schemaVersion": 2, "layers": [{"digest": Digest::of(MODULE)}]});
    packages.put("/v2/acme/a/tags/list", "application/json", br#"{"tags": ["1.0.0"]}"#.into());
    packages.put("/v2/acme/a/manifests/1.0.0", OCI_MANIFEST, package.to_string().into());
    packages.put(format!("/v2/acme/a/blobs/{}", Digest::of(MODULE)), WASM_LAYER, MODULE.into());
    pull(&store(dir.path()), &registry).await.expect("pull succeeds");
    assert_eq!(problem(pull(&store_trusting(TRUSTED, dir.path()), &registry).await), expected);
}

/// Writes an OCI layout with `app:v1` and `artifact`. The index lists the latter only if it has `annotations`.
fn write_layout(dir: &Path, registry: &FakeRegistry, artifact: &Artifact, annotations: Option<Value>) {
    fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
    let put = |content: &[u8]| {
        fs::write(dir.join("blobs/sha256").join(Digest::of(content).hex()), content).unwrap();
        Digest::of(content)
    };
    for blob in [MODULE, b"{}", &artifact.layer] {
        put(blob);
    }

    let image = put(&registry.get("/v2/app/manifests/v1"));
    let signature = put(&artifact.manifest_bytes());
    let mut entries = vec![json!({"digest": image, "annotations": {"kind": "dev.cosignproject.cosign/image"}})];
    entries.extend(annotations.map(|annotations| json!({"digest": signature, "annotations": annotations})));
    fs::write(dir.join("index.json"), json!({"schemaVersion": 2, "manifests": entries}).to_string()).unwrap();
}

#[tokio::test]
async fn archive_brings_its_signatures_to_the_store_and_to_a_push() {
    let registry = wasm_registry(MODULE);
    let id = digest_of_v1(&registry);
    let tag = id.signature_tag();
    let bundle = Digest::of(&TRUSTED.bundle(&id).manifest_bytes()).to_string();

    for (artifact, annotations, reference) in [
        (TRUSTED.bundle(&id), None, &bundle),
        (TRUSTED.bundle(&id), Some(json!({})), &bundle),
        (TRUSTED.simple_signing(&id), Some(json!({"kind": "dev.cosignproject.cosign/sigs"})), &tag),
        (TRUSTED.simple_signing(&id), Some(json!({"org.opencontainers.image.ref.name": tag})), &tag),
    ] {
        let dir = dir();
        let layout = dir.path().join("layout");
        write_layout(&layout, &registry, &artifact, annotations);

        assert_eq!(problem(store_trusting(OTHER, dir.path()).import(&layout, "app").await), SignatureError::Untrusted);
        store(dir.path()).import(&layout, "app").await.expect("import succeeds");
        store_trusting(TRUSTED, dir.path()).resolve("app").await.expect("the signature is stored");

        let image = ExtractedArchive::open(&layout, &dir.path().join("push")).unwrap().image("app").unwrap();
        assert_eq!(image.signatures.iter().map(|(reference, _)| reference).collect::<Vec<_>>(), [reference]);
        assert!(image.blobs.contains_key(&Digest::of(&artifact.layer)));
    }
}

#[tokio::test]
async fn unsigned_import_is_rejected_and_keeps_the_signed_image() {
    let dir = dir();
    let store = store_trusting(TRUSTED, dir.path());
    let registry = wasm_registry(MODULE);
    let layout = dir.path().join("layout");
    write_layout(&layout, &registry, &TRUSTED.bundle(&digest_of_v1(&registry)), None);
    let signed = store.import(&layout, "app").await.expect("import succeeds");

    let file = dir.path().join("app.wasm");
    fs::write(&file, MODULE).unwrap();

    assert_eq!(problem(store.import(&file, "app").await), SignatureError::Unsigned);
    assert_eq!(store.list(), [signed]);
}
