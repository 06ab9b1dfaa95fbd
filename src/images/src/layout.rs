//! Detects an artifact's layout from its manifest and plans the import: where the Wasm binary is, which files come with
//! it, and how it starts.
//!
//! | type | config | layers |
//! |---|---|---|
//! | 1 | `application/vnd.wasm.config.v0+json` | `application/wasm` |
//! | 2 | an image config of platform wasi/wasm | `application/vnd.bytecodealliance.wasm.component.layer.v0+wasm` |
//! | 3 | `application/vnd.fermyon.spin.application.v1+config` | `…vnd.wasm.content.layer.v1+wasm`, `…+data`, an archive |
//! | 4 | `application/vnd.wasm.config.v1+json` | `application/vnd.wasm.content.layer.v1+wasm` |
//! | 5 | `application/vnd.module.wasm.config.v1+json` | `application/vnd.module.wasm.content.layer.v1+wasm` |
//! | 6 | an image config, marked as or pointing at WebAssembly | tar archives with a `.wasm` file in them |
//!
//! Any other container image is a Linux image and is handled by [`crate::linux`].
//!
//! This module does no I/O.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;

use crate::{
    ImageError, Layout,
    blobs::Digest,
    linux::{self, LinuxPlan},
    manifest::{ContainerDefaults, DOCKER_CONFIG, Descriptor, ImageConfig, Manifest, OCI_CONFIG},
};

/// Config media type of a CNCF Wasm OCI artifact, the only kind that the store creates itself.
pub const WASM_CONFIG: &str = "application/vnd.wasm.config.v0+json";
/// Layer media type of a CNCF Wasm OCI artifact.
pub const WASM_LAYER: &str = "application/wasm";
const SPIN_CONFIG: &str = "application/vnd.fermyon.spin.application.v1+config";
const WASM_TO_OCI_CONFIG: &str = "application/vnd.wasm.config.v1+json";
const MODULE_CONFIG: &str = "application/vnd.module.wasm.config.v1+json";
const WASM_LAYERS: [&str; 4] = [
    WASM_LAYER,
    "application/vnd.wasm.content.layer.v1+wasm",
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
    /// The location of the Wasm binary.
    pub program: ProgramSource,
    /// The layers to fetch.
    pub layers: Vec<Digest>,
    /// Additional files for the guest's root directory.
    pub files: Vec<PlannedFile>,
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

/// The location of the Wasm binary in an artifact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramSource {
    /// The layer is the binary.
    Layer(Digest),
    /// The layers are tar archives, and one of their files is the binary.
    Archives {
        /// The binary's path, if the image's entrypoint or command names it.
        path: Option<String>,
    },
}

/// A file to create in the guest's root directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedFile {
    /// Its path below the guest's root.
    pub path: String,
    /// The source of its content.
    pub content: FileContent,
}

/// The source of a planned file's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileContent {
    /// The layer with this digest.
    Layer(Digest),
    /// Bytes embedded in the config.
    Inline(Vec<u8>),
}

/// Plans the import of an image from its `manifest` and `config`.
///
/// # Errors
/// Fails if the layout is unknown or this node cannot run the image.
pub fn plan(image: &str, manifest: &Manifest, config: &[u8]) -> Result<ImagePlan, ImageError> {
    let kind = manifest.config.as_ref().map(|config| config.media_type.as_str()).unwrap_or_default();
    if matches!(kind, OCI_CONFIG | DOCKER_CONFIG) {
        return plan_container_image(image, manifest, config);
    }

    let plan = match kind {
        WASM_CONFIG => plan_single_layer(image, manifest, Layout::WasmArtifact),
        WASM_TO_OCI_CONFIG => plan_single_layer(image, manifest, Layout::WasmToOci),
        MODULE_CONFIG => plan_single_layer(image, manifest, Layout::ModuleImage),
        SPIN_CONFIG => plan_spin(image, manifest, config),
        // The config type is unknown, so go by the layer media types.
        _ if manifest.layers.iter().any(is_wasm) => plan_single_layer(image, manifest, Layout::WasmArtifact),
        other => Err(problem(image, format!("unknown artifact type {other:?}"))),
    };
    plan.map(ImagePlan::Wasm)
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

fn plan_for_layer(layout: Layout, program: Digest) -> WasmPlan {
    WasmPlan {
        layout,
        layers: vec![program.clone()],
        program: ProgramSource::Layer(program),
        files: Vec::new(),
        entrypoint: Vec::new(),
        cmd: Vec::new(),
        env: Vec::new(),
        working_dir: String::new(),
        user: String::new(),
    }
}

/// Types 1, 4 and 5: the only layer is the binary.
fn plan_single_layer(image: &str, manifest: &Manifest, layout: Layout) -> Result<WasmPlan, ImageError> {
    match manifest.layers.as_slice() {
        [layer] => Ok(plan_for_layer(layout, Digest::parse(&layer.digest)?)),
        [] => Err(problem(image, "the artifact has no layer")),
        layers => Err(problem(image, format!("the artifact has {} layers, expected one", layers.len()))),
    }
}

#[derive(Deserialize)]
struct LockedApplication {
    #[serde(default)]
    components: Vec<LockedComponent>,
}

#[derive(Deserialize)]
struct LockedComponent {
    #[serde(default)]
    id: String,
    source: LockedContent,
    #[serde(default)]
    files: Vec<LockedFile>,
    #[serde(default)]
    env: std::collections::BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct LockedFile {
    #[serde(default)]
    path: String,
    content: LockedContent,
}

#[derive(Deserialize)]
struct LockedContent {
    #[serde(default)]
    digest: Option<String>,
    #[serde(default)]
    inline: Option<String>,
}

/// Type 3: a Spin application with exactly one component.
fn plan_spin(image: &str, manifest: &Manifest, config: &[u8]) -> Result<WasmPlan, ImageError> {
    let application: LockedApplication =
        serde_json::from_slice(config).map_err(|error| problem(image, format!("Spin application: {error}")))?;
    let [component] = application.components.as_slice() else {
        let names: Vec<&str> = application.components.iter().map(|component| component.id.as_str()).collect();
        return Err(problem(
            image,
            format!("the Spin application has {} components ({}); a container runs one", names.len(), names.join(", ")),
        ));
    };
    let program = match &component.source.digest {
        Some(digest) => Digest::parse(digest)?,
        None => return Err(problem(image, "the Spin component's source has no digest")),
    };
    if !manifest.layers.iter().any(|layer| layer.digest == program.as_str()) {
        return Err(problem(image, format!("the Spin component's source {program} is not a layer of the artifact")));
    }

    let mut plan = plan_for_layer(Layout::SpinApplication, program);
    for file in &component.files {
        let content = match (&file.content.digest, &file.content.inline) {
            (_, Some(inline)) => FileContent::Inline(
                STANDARD
                    .decode(inline)
                    .map_err(|error| problem(image, format!("inline file {:?}: {error}", file.path)))?,
            ),
            (Some(digest), None) => {
                let digest = Digest::parse(digest)?;
                plan.layers.push(digest.clone());
                FileContent::Layer(digest)
            }
            (None, None) => return Err(problem(image, format!("file {:?} has no content", file.path))),
        };
        plan.files.push(PlannedFile { path: file.path.clone(), content });
    }

    plan.env = component.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    Ok(plan)
}

/// Types 2 and 6, and Linux images.
fn plan_container_image(image: &str, manifest: &Manifest, config: &[u8]) -> Result<ImagePlan, ImageError> {
    let config: ImageConfig =
        serde_json::from_slice(config).map_err(|error| problem(image, format!("image config: {error}")))?;
    let start = config.config.clone().unwrap_or_default();
    let wasm: Vec<&Descriptor> = manifest.layers.iter().filter(|layer| is_wasm(layer)).collect();
    let mut plan = match wasm.as_slice() {
        [program] => plan_for_layer(Layout::WasiImage, Digest::parse(&program.digest)?),
        [] => {
            let args = || [&start.entrypoint, &start.cmd].into_iter().flatten().flatten();
            let is_program = |arg: &&String| arg.ends_with(".wasm");
            let platform_is_wasm = config.architecture == "wasm" || config.os.starts_with("wasi");

            // Check only the first argument: a Linux binary may take a `.wasm` file as a later one.
            if !(platform_is_wasm
                || args().next().as_ref().is_some_and(is_program)
                || has_compat_annotation(manifest, &start))
            {
                return linux::plan(image, manifest, config).map(ImagePlan::Linux);
            }

            let layers = manifest.layers.iter().filter(|layer| is_archive(layer));
            let layers = layers.map(|layer| Digest::parse(&layer.digest)).collect::<Result<_, _>>()?;
            let path = args().find(is_program).cloned();
            WasmPlan { layout: Layout::Compat, program: ProgramSource::Archives { path }, layers, ..empty_plan() }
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

/// Returns a plan with default values, for struct update syntax.
fn empty_plan() -> WasmPlan {
    plan_for_layer(Layout::Compat, Digest::of(b""))
}

fn has_compat_annotation(manifest: &Manifest, start: &ContainerDefaults) -> bool {
    COMPAT_ANNOTATIONS.iter().any(|(key, values)| {
        let value = manifest.annotations.get(*key).or_else(|| start.labels.as_ref()?.get(*key));
        value.is_some_and(|value| values.contains(&value.as_str()))
    })
}

/// The kind of a Wasm binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
        let descriptor = |kind: &str, content: &str| Descriptor {
            media_type: kind.to_owned(),
            digest: Digest::of(content.as_bytes()).to_string(),
            ..Descriptor::default()
        };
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

    fn program(plan: &WasmPlan) -> &str {
        match &plan.program {
            ProgramSource::Layer(digest) => digest.as_str(),
            ProgramSource::Archives { .. } => "archives",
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
            assert_eq!((program(&plan), plan.layout), (app.as_str(), layout));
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
    fn spin_application_includes_its_files() {
        let app = Digest::of(b"app");
        let data = Digest::of(b"data");
        let config = format!(
            r#"{{"components":[{{"id":"web","source":{{"content_type":"application/wasm","digest":"{app}"}},
                "files":[{{"path":"/a.txt","content":{{"digest":"{data}"}}}},{{"path":"b.txt","content":{{"inline":"aGk="}}}}]}}]}}"#
        );

        let layers = [
            ("application/vnd.wasm.content.layer.v1+wasm", "app"),
            ("application/vnd.wasm.content.layer.v1+data", "data"),
        ];
        let plan = plan(&manifest(SPIN_CONFIG, &layers), config.as_bytes()).expect("a plan");
        assert_eq!(program(&plan), app.as_str());
        assert_eq!(plan.layers, vec![app, data.clone()]);
        assert_eq!(plan.files[0].content, FileContent::Layer(data));
        assert_eq!(plan.files[1].content, FileContent::Inline(b"hi".to_vec()));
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
        assert_eq!(planned.program, ProgramSource::Archives { path: Some("/app.wasm".to_owned()) });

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
