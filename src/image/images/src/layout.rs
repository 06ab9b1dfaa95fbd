//! Detects an artifact's layout from its manifest and plans the import: where the Wasm binary is, which files come with
//! it, and how it starts.
//!
//! | type | config | layers |
//! |---|---|---|
//! | 1 | `application/vnd.wasm.config.v0+json` | `application/wasm` |
//! | 2 | an image config of platform wasi/wasm | `application/vnd.bytecodealliance.wasm.component.layer.v0+wasm` |
//! | 3 | an image config, or before Spin 2 the locked application | the locked application, `…v1+wasm`, `…v1+data`, bundles |
//! | 4 | `application/vnd.wasm.config.v1+json` | `application/vnd.wasm.content.layer.v1+wasm` |
//! | 5 | `application/vnd.module.wasm.config.v1+json` | `application/vnd.module.wasm.content.layer.v1+wasm` |
//! | 6 | an image config, marked as or pointing at WebAssembly | tar archives with Wasm binaries or a `spin.toml` |
//! | ORAS | any other | one file or directory each, named by an annotation |
//! | files | that of type 1 | `application/wasm`, then `application/vnd.coracle.files.layer.v1.tar+gzip` |
//! | assets | `application/vnd.coracle.assets.config.v1+json` | those of type 1, 3 or files, then one of [`crate::assets`] |
//!
//! Any other container image is a Linux image and is handled by [`crate::linux`].
//!
//! This module does no I/O.

use oci::{
    Descriptor, Digest, Manifest, Platform,
    media_type::{DOCKER_CONFIG, OCI_CONFIG},
    platform,
};
use serde::{Deserialize, Serialize};

use crate::{
    ImageError, Layout,
    entry_point::split_command,
    image_config::{ContainerDefaults, ImageConfig},
    linux::{self, LinuxPlan},
    spin,
};

/// Config media type of a CNCF Wasm OCI artifact.
pub const WASM_CONFIG: &str = "application/vnd.wasm.config.v0+json";
/// Layer media type of a CNCF Wasm OCI artifact.
pub const WASM_LAYER: &str = "application/wasm";
pub(crate) const WASM_CONTENT: &str = "application/vnd.wasm.content.layer.v1+wasm";
pub(crate) const SPIN_APPLICATION: &str = "application/vnd.fermyon.spin.application.v1+config";
pub(crate) const SPIN_BUNDLE: &str = "application/vnd.wasm.content.bundle.v1.tar+gzip";
/// An archive of files for the root directory of the binary in the first layer.
pub(crate) const FILES_LAYER: &str = "application/vnd.coracle.files.layer.v1.tar+gzip";
pub(crate) const ASSETS_CONFIG: &str = "application/vnd.coracle.assets.config.v1+json";
pub(crate) const ASSETS_LAYER: &str = "application/vnd.coracle.assets.layer.v1";
/// Replaces [`SPIN_APPLICATION`] in an image with assets, which earlier releases would otherwise run without them.
pub(crate) const ASSETS_SPIN_APPLICATION: &str = "application/vnd.coracle.assets.spin.v1+json";
/// The layer annotation with the file name, which `oras push` sets.
const TITLE: &str = "org.opencontainers.image.title";
/// The layer annotation with which `oras push` marks an archived directory.
const ORAS_UNPACK: &str = "io.deis.oras.content.unpack";
const WASM_TO_OCI_CONFIG: &str = "application/vnd.wasm.config.v1+json";
const MODULE_CONFIG: &str = "application/vnd.module.wasm.config.v1+json";
const WASM_LAYERS: [&str; 4] = [
    WASM_LAYER,
    WASM_CONTENT,
    "application/vnd.module.wasm.content.layer.v1+wasm",
    "application/vnd.bytecodealliance.wasm.component.layer.v0+wasm",
];
/// Annotations or labels that mark a container image as intended for a Wasm runtime.
const COMPAT_ANNOTATIONS: [(&str, [&str; 2]); 2] =
    [("module.wasm.image/variant", ["compat", "compat-smart"]), ("run.oci.handler", ["wasm", "wasm-smart"])];

/// The import plan for an artifact, by runtime.
#[derive(Debug, Clone)]
pub enum ImagePlan {
    /// A Wasm image.
    Wasm(WasmPlan),
    /// A Linux container image.
    Linux(LinuxPlan),
}

/// The import plan for a Wasm image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WasmPlan {
    /// The detected layout.
    pub layout: Layout,
    /// The meaning of the layers.
    pub content: Content,
    /// The layers to fetch.
    pub layers: Vec<Digest>,
    /// The one among `layers` that holds static assets.
    pub assets: Option<Digest>,
    /// See [`crate::ImageRecord`].
    pub entrypoint: Vec<String>,
    /// See [`crate::ImageRecord`].
    pub cmd: Vec<String>,
    /// See [`crate::ImageRecord`].
    pub env: Vec<String>,
    /// See [`crate::ImageRecord`].
    pub working_dir: String,
    /// See [`crate::ImageRecord`].
    pub user: String,
}

/// The meaning of a Wasm image's layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The layer is the binary.
    Binary(Digest),
    /// A binary, and the archives of its files. The binary is not among them, so a new version does not copy it.
    BinaryWithFiles(Digest, Vec<Digest>),
    /// The layers form a file system with binaries or a `spin.toml`.
    Files(Vec<FileLayer>),
    /// The layers are the content of a locked Spin application.
    Spin {
        /// The blob with the locked application.
        application: Digest,
        /// The layers that are archives of component files.
        bundles: Vec<Digest>,
    },
}

/// A layer that adds to the image's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileLayer {
    /// A tar archive.
    Archive(Digest),
    /// The content of one file.
    File {
        /// The file's path in the image.
        path: String,
        /// The layer's digest.
        layer: Digest,
    },
}

/// Plans the import of an image from its `manifest` and `config`.
///
/// # Errors
/// Fails if the layout is unknown or this node cannot run the image.
pub fn plan(image: &str, manifest: &Manifest, config: &[u8]) -> Result<ImagePlan, ImageError> {
    let kind = manifest.config.as_ref().map(|config| config.media_type.as_str()).unwrap_or_default();
    if let Some(locked) =
        manifest.layers.iter().chain(&manifest.config).find(|blob| blob.media_type == SPIN_APPLICATION)
    {
        return Ok(ImagePlan::Wasm(plan_spin(manifest, locked)));
    }
    if matches!(kind, OCI_CONFIG | DOCKER_CONFIG) {
        return plan_container_image(image, manifest, config);
    }

    let plan = match kind {
        WASM_CONFIG => plan_single_layer(image, manifest, Layout::WasmArtifact),
        ASSETS_CONFIG => plan_with_assets(image, manifest),
        WASM_TO_OCI_CONFIG => plan_single_layer(image, manifest, Layout::WasmToOci),
        MODULE_CONFIG => plan_single_layer(image, manifest, Layout::ModuleImage),
        // The config type is unknown, so go by the layers.
        _ if manifest.layers.iter().any(is_wasm) && manifest.layers.len() == 1 => {
            plan_single_layer(image, manifest, Layout::WasmArtifact)
        }
        _ if manifest.layers.iter().any(|layer| layer.annotations.contains_key(TITLE)) => plan_oras(image, manifest),
        _ if manifest.layers.iter().any(is_wasm) => plan_single_layer(image, manifest, Layout::WasmArtifact),
        other => Err(problem(image, format!("unknown artifact type {other:?}"))),
    };
    plan.map(ImagePlan::Wasm)
}

/// Returns the digest of the entry of an index that this node runs, or an error that lists the available platforms.
pub(crate) fn select_entry(image: &str, entries: &[Descriptor]) -> Result<Digest, ImageError> {
    let mismatch = || format!("built for {}, but this node is {}", platform::available(entries), Platform::host());
    platform::for_host(entries).map(|entry| entry.digest).ok_or_else(|| problem(image, mismatch()))
}

fn problem(image: &str, problem: impl Into<String>) -> ImageError {
    ImageError::Layout { image: image.to_owned(), problem: problem.into() }
}

fn is_wasm(layer: &Descriptor) -> bool {
    WASM_LAYERS.contains(&layer.media_type.as_str()) || layer.media_type.ends_with("+wasm")
}

fn is_archive(layer: &Descriptor) -> bool {
    layer.media_type.contains(".tar") || layer.media_type.ends_with("+gzip") || layer.media_type.ends_with("tar")
}

fn digests<'a>(layers: impl IntoIterator<Item = &'a Descriptor>) -> Vec<Digest> {
    layers.into_iter().map(|layer| layer.digest).collect()
}

fn plan_for_layer(layout: Layout, binary: Digest) -> WasmPlan {
    new_plan(layout, vec![binary], Content::Binary(binary))
}

fn new_plan(layout: Layout, layers: Vec<Digest>, content: Content) -> WasmPlan {
    WasmPlan {
        layout,
        layers,
        assets: None,
        content,
        entrypoint: Vec::new(),
        cmd: Vec::new(),
        env: Vec::new(),
        working_dir: String::new(),
        user: String::new(),
    }
}

/// Types 1, 4 and 5: the only layer is the binary, apart from any of type [`FILES_LAYER`].
fn plan_single_layer(image: &str, manifest: &Manifest, layout: Layout) -> Result<WasmPlan, ImageError> {
    match manifest.layers.as_slice() {
        [layer] => Ok(plan_for_layer(layout, layer.digest)),
        [binary, files @ ..] if files.iter().all(|layer| layer.media_type == FILES_LAYER) => {
            let content = Content::BinaryWithFiles(binary.digest, digests(files));
            Ok(new_plan(layout, digests(&manifest.layers), content))
        }
        [] => Err(problem(image, "the artifact has no layer")),
        layers => Err(problem(image, format!("the artifact has {} layers, expected one", layers.len()))),
    }
}

/// Type 3. The locked application is parsed after the download, because it is usually a layer.
fn plan_spin(manifest: &Manifest, locked: &Descriptor) -> WasmPlan {
    let bundles = digests(manifest.layers.iter().filter(|layer| layer.media_type == SPIN_BUNDLE));
    let content = Content::Spin { application: locked.digest, bundles };
    new_plan(Layout::SpinApplication, digests(&manifest.layers), content)
}

/// Type 1 or 3, followed by a layer of static assets.
fn plan_with_assets(image: &str, manifest: &Manifest) -> Result<WasmPlan, ImageError> {
    let mut app = manifest.clone();
    let assets = app.layers.pop().filter(|layer| layer.media_type == ASSETS_LAYER);
    let assets = assets.ok_or_else(|| problem(image, format!("the last layer is not of type {ASSETS_LAYER}")))?;
    let assets = assets.digest;

    let mut plan = match app.layers.iter().find(|layer| layer.media_type == ASSETS_SPIN_APPLICATION) {
        Some(locked) => plan_spin(&app, locked),
        None => plan_single_layer(image, &app, Layout::WasmArtifact)?,
    };
    plan.layers.push(assets);
    plan.assets = Some(assets);
    Ok(plan)
}

/// An artifact from `oras push`, which labels every file as a tar layer unless it is given a media type.
fn plan_oras(image: &str, manifest: &Manifest) -> Result<WasmPlan, ImageError> {
    let file = |descriptor: &Descriptor| {
        let layer = descriptor.digest;
        match (descriptor.annotations.get(TITLE), descriptor.annotations.get(ORAS_UNPACK)) {
            (_, Some(unpack)) if unpack == "true" => Ok(FileLayer::Archive(layer)),
            (Some(path), _) => Ok(FileLayer::File { path: path.clone(), layer }),
            (None, _) => Err(problem(image, format!("layer {layer} has no {TITLE} annotation"))),
        }
    };
    let files = manifest.layers.iter().map(file).collect::<Result<Vec<_>, _>>()?;
    match files.as_slice() {
        [FileLayer::File { layer, .. }] => Ok(plan_for_layer(Layout::WasmArtifact, *layer)),
        _ => Ok(new_plan(Layout::Compat, digests(&manifest.layers), Content::Files(files))),
    }
}

/// Types 2 and 6, and Linux images.
fn plan_container_image(image: &str, manifest: &Manifest, config: &[u8]) -> Result<ImagePlan, ImageError> {
    let config: ImageConfig =
        serde_json::from_slice(config).map_err(|error| problem(image, format!("image config: {error}")))?;
    let start = config.config.clone().unwrap_or_default();
    let wasm: Vec<&Descriptor> = manifest.layers.iter().filter(|layer| is_wasm(layer)).collect();
    let mut plan = match wasm.as_slice() {
        [program] => plan_for_layer(Layout::WasiImage, program.digest),
        [] => {
            if !(config.platform.is_wasm() || starts_wasm(&config, &start) || has_compat_annotation(manifest, &start)) {
                return linux::plan(image, manifest, config).map(ImagePlan::Linux);
            }

            let layers = digests(manifest.layers.iter().filter(|layer| is_archive(layer)));
            let archives = layers.iter().cloned().map(FileLayer::Archive).collect();
            new_plan(Layout::Compat, layers, Content::Files(archives))
        }
        several => {
            return Err(problem(image, format!("the image has {} WebAssembly layers, expected one", several.len())));
        }
    };
    plan.entrypoint = start.entrypoint.unwrap_or_default();
    plan.cmd = start.cmd.unwrap_or_default();
    plan.env = start.env.unwrap_or_default();
    plan.working_dir = start.working_dir.unwrap_or_default();
    plan.user = start.user.unwrap_or_default();
    Ok(ImagePlan::Wasm(plan))
}

/// Returns whether an image that was built for the builder's own platform is meant for a Wasm runtime.
fn starts_wasm(config: &ImageConfig, start: &ContainerDefaults) -> bool {
    // Check only the first word: a Linux binary may take a `.wasm` file as a later one.
    match [&start.entrypoint, &start.cmd].into_iter().flatten().flatten().next() {
        Some(word) => split_command(word).0.ends_with(".wasm") || word.ends_with(spin::MANIFEST),
        // A `FROM scratch` Spin image has no command. Its build steps are the only hint before the download.
        None => {
            let mut steps = config.history.iter().flatten().filter_map(|step| step.created_by.as_deref());
            steps.any(|step| step.contains(spin::MANIFEST))
        }
    }
}

fn has_compat_annotation(manifest: &Manifest, start: &ContainerDefaults) -> bool {
    COMPAT_ANNOTATIONS.iter().any(|(key, values)| {
        let value = manifest.annotations.get(*key).or_else(|| start.labels.as_ref()?.get(*key));
        value.is_some_and(|value| values.contains(&value.as_str()))
    })
}

/// The kind of a Wasm binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// A core module.
    Module,
    /// A component.
    Component,
}

/// Detects the kind of a Wasm binary from its 8-byte header.
pub fn detect_format(program: &[u8]) -> Option<Format> {
    match program.first_chunk::<8>()? {
        [0, b'a', b's', b'm', 1, 0, 0, 0] => Some(Format::Module),
        [0, b'a', b's', b'm', _, 0, 1, 0] => Some(Format::Component),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(config: &str, layers: &[(&str, &str)]) -> Manifest {
        let descriptor = |kind: &str, content: &str| Descriptor::of(kind, content.as_bytes());
        Manifest {
            schema_version: 2,
            config: Some(descriptor(config, "config")),
            layers: layers.iter().map(|(kind, content)| descriptor(kind, content)).collect(),
            ..Manifest::default()
        }
    }

    fn plan(manifest: &Manifest, config: &[u8]) -> Result<WasmPlan, ImageError> {
        match super::plan("i", manifest, config)? {
            ImagePlan::Wasm(plan) => Ok(plan),
            ImagePlan::Linux(plan) => panic!("a Linux image: {plan:?}"),
        }
    }

    fn program(plan: &WasmPlan) -> Digest {
        match &plan.content {
            Content::Binary(digest) => *digest,
            other => panic!("not a single binary: {other:?}"),
        }
    }

    #[test]
    fn each_artifact_type_locates_its_binary() {
        let app = Digest::of(b"app");
        for (config, layer, layout) in [
            (WASM_CONFIG, WASM_LAYER, Layout::WasmArtifact),
            (WASM_TO_OCI_CONFIG, "application/vnd.wasm.content.layer.v1+wasm", Layout::WasmToOci),
            (MODULE_CONFIG, "application/vnd.module.wasm.content.layer.v1+wasm", Layout::ModuleImage),
            ("application/vnd.oci.empty.v1+json", WASM_LAYER, Layout::WasmArtifact),
        ] {
            let plan = plan(&manifest(config, &[(layer, "app")]), b"{}").expect("a plan");
            assert_eq!((program(&plan), plan.layout), (app, layout));
        }
    }

    #[test]
    fn wasi_image_keeps_entrypoint_and_env() {
        let config = br#"{"os":"wasi","architecture":"wasm","config":{"Entrypoint":["/app.wasm"],"Cmd":["serve"],
            "Env":["A=b"],"WorkingDir":"/srv"}}"#;
        let layers = [("application/vnd.bytecodealliance.wasm.component.layer.v0+wasm", "app")];
        let plan = plan(&manifest(OCI_CONFIG, &layers), config).expect("a plan");
        assert_eq!(plan.layout, Layout::WasiImage);
        assert_eq!((plan.entrypoint, plan.cmd), (vec!["/app.wasm".to_owned()], vec!["serve".to_owned()]));
        assert_eq!((plan.env, plan.working_dir.as_str()), (vec!["A=b".to_owned()], "/srv"));
    }

    #[test]
    fn scratch_image_that_copies_a_spin_manifest_is_wasm() {
        let layers = [("application/vnd.oci.image.layer.v1.tar+gzip", "files")];
        let config = br#"{"os":"linux","architecture":"amd64","history":[{"created_by":null},
            {"created_by":"COPY spin.toml . # buildkit"}]}"#;
        assert_eq!(plan(&manifest(OCI_CONFIG, &layers), config).expect("a plan").layout, Layout::Compat);
    }

    #[test]
    fn container_image_is_linux_unless_marked_as_wasm() {
        let layers = [("application/vnd.oci.image.layer.v1.tar+gzip", "files")];
        let mut marked = manifest(OCI_CONFIG, &layers);
        marked.annotations.insert("module.wasm.image/variant".to_owned(), "compat-smart".to_owned());
        let diff = Digest::of(b"files");
        let linux = format!(r#"{{"os":"linux","config":{{"Cmd":["/bin/sh"]}},"rootfs":{{"diff_ids":["{diff}"]}}}}"#);
        let linux = linux.as_bytes();
        assert_eq!(plan(&marked, linux).expect("a plan").layout, Layout::Compat);

        let wasm_entrypoint = br#"{"os":"linux","architecture":"amd64","config":{"Entrypoint":["/app.wasm"]}}"#;
        let planned = plan(&manifest(DOCKER_CONFIG, &layers), wasm_entrypoint).expect("a plan");
        assert_eq!(planned.content, Content::Files(vec![FileLayer::Archive(diff)]));

        let plain = super::plan("nginx", &manifest(OCI_CONFIG, &layers), linux).expect("a plan");
        assert!(matches!(plain, ImagePlan::Linux(plan) if plan.start.cmd == Some(vec!["/bin/sh".to_owned()])));
        let runs_wasm = std::str::from_utf8(linux).expect("text").replace("/bin/sh\"", "wasmtime\",\"app.wasm\"");
        let runs_wasm = super::plan("i", &manifest(OCI_CONFIG, &layers), runs_wasm.as_bytes()).expect("a plan");
        assert!(matches!(runs_wasm, ImagePlan::Linux(_)));
    }

    #[test]
    fn artifact_with_two_binaries_is_rejected() {
        let two = manifest(WASM_CONFIG, &[(WASM_LAYER, "a"), (WASM_LAYER, "b")]);
        assert!(plan(&two, b"{}").expect_err("must be rejected").to_string().contains("2 layers"));
        assert!(plan(&manifest("application/x", &[]), b"{}").is_err());
    }

    #[test]
    fn header_distinguishes_modules_from_components() {
        assert_eq!(detect_format(b"\0asm\x01\0\0\0rest"), Some(Format::Module));
        assert_eq!(detect_format(b"\0asm\x0d\0\x01\0rest"), Some(Format::Component));
        assert_eq!(detect_format(b"\x7fELF\x02\x01\x01\0"), None);
        assert_eq!(detect_format(b"\0asm"), None);
    }
}
