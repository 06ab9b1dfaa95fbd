//! A Wasm image that is ready to run.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use spin_app::{App, AppError};

use crate::{ImageRecord, compile::modules_dir, image_root};

/// A compiled Wasm image. It is serialized only for the runtime's workers, and never stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WasmImage {
    /// The image's entry in the index.
    pub record: ImageRecord,
    /// The code that runs unless the container's `command` selects one of `modules`.
    pub entry: Entry,
    /// The directory with the image's files, if it has any.
    pub files: Option<PathBuf>,
    /// The Wasm binaries among `files`.
    pub modules: Modules,
    /// The path of the [assets layer](crate::assets), if the image has one.
    pub assets: Option<PathBuf>,
}

impl WasmImage {
    /// Returns the files and directories in the store that a container of the image reads.
    pub fn paths(&self) -> BTreeSet<PathBuf> {
        let mut programs: Vec<&Program> = self.modules.0.iter().flat_map(|index| index.programs.values()).collect();
        let mut paths: BTreeSet<PathBuf> = self.files.iter().chain(&self.assets).cloned().collect();
        match &self.entry {
            Entry::Program(program) => programs.push(program),
            Entry::Spin(image) => {
                programs.extend(image.components.values().map(|component| &component.program));
                paths.extend(image.components.values().filter_map(|component| component.files.clone()));
            }
            Entry::Unspecified => {}
        }

        for program in programs {
            let (Program::Module(code) | Program::Component(code)) = program;
            paths.extend(Some(modules_dir(code)).filter(|dir| dir.exists()));
            paths.insert(code.clone());
        }
        paths
    }
}

/// The default code of a Wasm image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Entry {
    /// One module or component.
    Program(Program),
    /// A Spin application.
    Spin(SpinImage),
    /// The image has several binaries and its config names none, so the container's `command` must select one.
    Unspecified,
}

/// The path of precompiled machine code in the store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Program {
    /// A compiled core module.
    Module(PathBuf),
    /// A compiled component.
    Component(PathBuf),
}

/// A compiled Spin application.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "LockedSpinImage", into = "LockedSpinImage")]
pub struct SpinImage {
    /// The application's routes, variables and component settings.
    pub app: Arc<App>,
    /// One entry for each component of `app`, by ID.
    pub components: BTreeMap<String, SpinComponent>,
    /// The JSON from which `app` was parsed. A deserialized image drops it to save memory, and cannot be serialized again.
    pub(crate) locked: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct LockedSpinImage {
    locked: String,
    components: BTreeMap<String, SpinComponent>,
}

impl From<SpinImage> for LockedSpinImage {
    fn from(image: SpinImage) -> Self {
        Self { locked: String::from_utf8_lossy(&image.locked).into_owned(), components: image.components }
    }
}

impl TryFrom<LockedSpinImage> for SpinImage {
    type Error = AppError;

    fn try_from(image: LockedSpinImage) -> Result<Self, AppError> {
        let app = Arc::new(App::from_locked(image.locked.as_bytes())?);
        Ok(Self { app, components: image.components, locked: Vec::new() })
    }
}

/// The code and files of one component of a Spin application.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SpinComponent {
    /// The compiled code.
    pub program: Program,
    /// The component's root directory, if it has files. It is shared with the store and must not be written to.
    pub files: Option<PathBuf>,
}

/// The compiled Wasm binaries among an image's files. Cloning is cheap.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Modules(Option<Arc<ModuleIndex>>);

#[derive(Debug, Serialize, Deserialize)]
struct ModuleIndex {
    root: PathBuf,
    /// By absolute path in the image, without symlinks.
    programs: BTreeMap<String, Program>,
}

impl Modules {
    pub(crate) fn new(root: &Path, programs: BTreeMap<String, Program>) -> Self {
        Self(Some(Arc::new(ModuleIndex { root: root.to_owned(), programs })))
    }

    /// Finds the binary that `command` names, following the image's symlinks.
    ///
    /// A command with a slash is relative to `working_dir`. A bare name is searched in `path`, the value of `PATH`, then
    /// in `working_dir` and in `/`.
    pub fn find(&self, command: &str, working_dir: &str, path: Option<&str>) -> Option<Program> {
        let index = self.0.as_ref()?;
        let candidates = image_root::locate(&index.root, command, working_dir, path);
        candidates.iter().find_map(|candidate| index.programs.get(candidate)).cloned()
    }

    /// Returns the absolute paths of the binaries in the image, sorted.
    pub fn paths(&self) -> Vec<String> {
        self.0.iter().flat_map(|index| index.programs.keys()).cloned().collect()
    }
}
