//! Detects what a path contains, and which files it is built from.

pub mod javascript;
pub mod linux;
pub mod listener;
mod source_lines;

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use serde_json::Value;
use spin_app::{App, FileMount};

use self::linux::LinuxProject;
pub use self::source_lines::Sources;
use crate::{
    Error,
    build::BuildError,
    file::{FILE_NAME, ProjectFile, settings::BuildTarget},
    init::wrangler::{self, Wrangler},
    sources::Source,
    values,
};

const SPIN_MANIFEST: &str = "spin.toml";
/// Identifies a static site, in a directory without any of the other files.
pub const INDEX_PAGE: &str = "index.html";
/// The files that identify a project's language, in order of precedence.
const MARKERS: [(&str, Marker); 9] = [
    ("Cargo.toml", Marker::Rust),
    ("go.mod", Marker::Go),
    ("requirements.txt", Marker::Python),
    ("package.json", Marker::JavaScript),
    ("pyproject.toml", Marker::Python),
    ("Pipfile", Marker::Python),
    (wrangler::FILE_NAMES[0], Marker::JavaScript),
    (wrangler::FILE_NAMES[1], Marker::JavaScript),
    (wrangler::FILE_NAMES[2], Marker::JavaScript),
];

/// A manifest that names one of these packages belongs to a Python app, and not to the tools of a site.
const PYTHON_SERVERS: &str = "bottle django falcon fastapi flask gunicorn litestar pyramid quart starlette uvicorn";
const PYTHON_APP_FILES: [&str; 5] = ["requirements.txt", "app.py", "asgi.py", "manage.py", "wsgi.py"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Marker {
    Rust,
    Go,
    Python,
    JavaScript,
}

/// The input of `coracle run`. Paths are absolute.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Project {
    /// A module or component, which needs no build.
    Binary(PathBuf),
    /// A reference to an image in a registry.
    Image(String),
    /// A Spin manifest.
    Spin(PathBuf),
    /// A Spin manifest whose components are not to be built.
    PrebuiltSpin(PathBuf),
    /// A directory with sources, whose toolchain writes a whole component.
    Directory(PathBuf, Language),
    /// A directory with an ordinary app, which runs in an adapter. Without `entry`, the builder finds it, or for
    /// JavaScript a command generates a configuration that names it.
    Adapted { dir: PathBuf, adapter: Adapter, entry: Option<String> },
    /// A directory with sources, which become a Linux image.
    Linux(LinuxProject),
    /// Static files without a handler. They are in this directory, unless an option names another.
    Site(PathBuf),
    /// A shell command that runs in `dir`, and produces `output`.
    Command { dir: PathBuf, line: String, output: Box<Project> },
}

/// A language whose toolchain `coracle run` can invoke.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Language {
    /// Built with Cargo.
    Rust,
    /// Built with npm.
    JavaScript,
    /// Built with componentize-py.
    Python,
}

/// A directory of `adapters`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Adapter {
    /// For a module that exports `fetch`.
    JavaScript,
    /// For a WSGI or ASGI app.
    Python,
    /// For a `net/http` server. Any other program is built as a command.
    Go,
}

impl Adapter {
    /// The name of the directory.
    pub fn name(self) -> &'static str {
        match self {
            Self::JavaScript => "javascript",
            Self::Python => "python",
            Self::Go => "go",
        }
    }
}

impl Project {
    /// Detects the kind of project at `given`. With `has_assets`, a directory without a handler is a static site.
    ///
    /// # Errors
    /// Fails if the path does not exist, or is a directory without a known project file.
    pub fn detect(given: &Path, has_assets: bool) -> Result<Self, Error> {
        if let Some(reference) = given.to_str().filter(|text| is_image_reference(text) && !given.exists()) {
            return Ok(Self::Image(reference.to_owned()));
        }

        let path = dunce::canonicalize(given).map_err(Error::file(given))?;
        if !path.is_dir() {
            // A symlink stays unresolved, because a build may replace it.
            let path = std::path::absolute(given).map_err(Error::file(given))?;
            if let Some((_, marker)) = MARKERS.iter().find(|(marker, _)| path.ends_with(marker)) {
                return Ok(Self::directory(parent(&path).to_owned(), *marker, has_assets));
            }
            return Ok(Self::file(path));
        }
        if path.join(SPIN_MANIFEST).exists() {
            return Ok(Self::Spin(path.join(SPIN_MANIFEST)));
        }

        match MARKERS.iter().find(|(marker, _)| path.join(marker).exists()) {
            Some((_, marker)) => Ok(Self::directory(path, *marker, has_assets)),
            None if !has_assets && path.join("main.go").is_file() => Ok(Self::directory(path, Marker::Go, has_assets)),
            None if !has_assets
                && PYTHON_APP_FILES.iter().any(|file| path.join(file).is_file())
                && !path.join(INDEX_PAGE).is_file() =>
            {
                Ok(Self::directory(path, Marker::Python, has_assets))
            }
            None if has_assets || path.join(INDEX_PAGE).is_file() => Ok(Self::Site(path)),
            None => Err(Error::UnknownProject(path)),
        }
    }

    /// Returns the project that `file` describes. Without `image` or `build.output`, it is detected at `entry`.
    ///
    /// # Errors
    /// Fails if the keys do not identify one image.
    pub fn configured(file: &ProjectFile, entry: &Path, has_assets: bool) -> Result<Self, Error> {
        let invalid = |reason: &str| Error::configuration(&file.dir().join(FILE_NAME), reason);
        let build = &file.settings.build;
        let is_linux = file.settings.target == Some(BuildTarget::Linux);
        if let Some(key) = file.settings.linux_key().filter(|_| !is_linux || file.settings.image.is_some()) {
            return Err(invalid(&format!("{key} needs a build with `target = \"linux\"`")));
        }
        if let Some(image) = &file.settings.image {
            if build.is_set() {
                return Err(invalid("`image` cannot be used with `build`"));
            }
            return Ok(Self::Image(image.0.clone()));
        }

        if is_linux {
            return LinuxProject::configured(file).map(Self::Linux).map_err(invalid);
        }

        let project = match (&build.output, &build.entry) {
            (Some(_), Some(_)) => return Err(invalid("`build.entry` cannot be used with `build.output`")),
            (Some(output), None) => Ok(Self::file(file.resolve(output))),
            (None, Some(entry)) => Ok(Self::with_entry(file.dir(), &entry.0).map_err(invalid)?),
            (None, None) => Self::detect(entry, has_assets),
        };
        let Some(line) = build.command.clone() else { return project };

        let output = match project {
            // The command builds the site, and the module that looks like a handler may be its development server.
            Ok(Self::Adapted { dir, adapter: Adapter::JavaScript, .. }) if has_assets && build.entry.is_none() => {
                Ok(Self::Site(dir))
            }
            Ok(adapted @ Self::Adapted { .. }) => Ok(adapted),
            Ok(Self::Directory(dir, Language::JavaScript)) if wrangler::generated::is_expected(&dir) => {
                Ok(Self::Adapted { dir, adapter: Adapter::JavaScript, entry: None })
            }
            project => project.and_then(Self::without_build),
        };
        match output {
            Ok(output) => Ok(Self::Command { dir: file.dir().to_owned(), line, output: Box::new(output) }),
            Err(_) => Err(invalid(
                "set `build.output` to the .wasm file that `build.command` writes, or `assets.directory` to the site",
            )),
        }
    }

    fn with_entry(dir: &Path, entry: &str) -> Result<Self, &'static str> {
        let has = |file: &str| dir.join(file).exists();
        // A framework's entry can be a package or a virtual module, which only its own build resolves.
        let is_worker = || Wrangler::read(dir).ok().flatten().is_some_and(|it| it.main.as_deref() == Some(entry));
        let adapter = if javascript::is_module(entry) || is_worker() {
            Adapter::JavaScript
        } else if has("go.mod") || has("main.go") {
            Adapter::Go
        } else if has("Cargo.toml") || has(SPIN_MANIFEST) {
            return Err("`build.entry` needs a JavaScript, Python or Go project");
        } else {
            Adapter::Python
        };
        Ok(Self::Adapted { dir: dir.to_owned(), adapter, entry: Some(entry.to_owned()) })
    }

    fn file(path: PathBuf) -> Self {
        if path.extension().is_some_and(|extension| extension == "toml") {
            Self::Spin(path)
        } else {
            Self::Binary(path)
        }
    }

    fn directory(dir: PathBuf, marker: Marker, has_assets: bool) -> Self {
        let pyproject = || fs_utils::text::read(&dir.join("pyproject.toml")).unwrap_or_default();
        match marker {
            Marker::Rust => Self::Directory(dir, Language::Rust),
            Marker::Go => Self::Adapted { dir, adapter: Adapter::Go, entry: None },
            Marker::Python if has_coracle_table(&pyproject()) => Self::Directory(dir, Language::Python),
            Marker::Python if has_assets && !has_python_app(&dir) => Self::Site(dir),
            Marker::Python => Self::Adapted { dir, adapter: Adapter::Python, entry: None },
            Marker::JavaScript => Self::package(dir, has_assets),
        }
    }

    /// Classifies a directory with a `package.json` or a wrangler configuration.
    fn package(dir: PathBuf, has_assets: bool) -> Self {
        let has = |file: &str| dir.join(file).exists();
        let package = match read_package(&dir) {
            Ok(package) if wasm_main(&package).is_none() => package,
            Err(_) if !has("package.json") => Value::Null,
            // The build reports an invalid file.
            _ => return Self::Directory(dir, Language::JavaScript),
        };

        let is_site = javascript::site_builder(&package).is_some();
        let has_python = has("pyproject.toml") || has("Pipfile");
        if let Some(entry) = javascript::find_handler(&dir, &package, !has_assets).filter(|_| !is_site) {
            Self::Adapted { dir, adapter: Adapter::JavaScript, entry: Some(entry) }
        } else if has_python && (!is_site || (!has(INDEX_PAGE) && has_python_app(&dir))) {
            // The packages build the style sheets or scripts of a Python app.
            Self::directory(dir, Marker::Python, has_assets)
        } else if has_assets || (package["scripts"]["build"].is_null() && !is_site && has(INDEX_PAGE)) {
            Self::Site(dir)
        } else {
            Self::Directory(dir, Language::JavaScript)
        }
    }

    /// Returns the project without any command that runs before its build.
    pub fn innermost(&self) -> &Self {
        match self {
            Self::Command { output, .. } => output,
            project => project,
        }
    }

    /// Returns the project's directory, unless it is a single file or an image.
    pub fn dir(&self) -> Option<&Path> {
        match self {
            Self::Directory(dir, _) | Self::Adapted { dir, .. } | Self::Site(dir) | Self::Command { dir, .. } => {
                Some(dir)
            }
            Self::Linux(project) => Some(&project.dir),
            Self::Binary(_) | Self::Image(_) | Self::Spin(_) | Self::PrebuiltSpin(_) => None,
        }
    }

    /// Returns the binary or the Spin manifest, if the project is one.
    pub fn main_file(&self) -> Option<&Path> {
        match self {
            Self::Binary(file) | Self::Spin(file) | Self::PrebuiltSpin(file) => Some(file),
            _ => None,
        }
    }

    /// Returns the directory of a static site.
    pub fn site(&self) -> Option<&Path> {
        match self.innermost() {
            Self::Site(dir) => Some(dir),
            _ => None,
        }
    }

    /// Applies `--no-build`.
    ///
    /// # Errors
    /// Fails for a directory with sources, whose binary only its build identifies.
    pub fn without_build(self) -> Result<Self, Error> {
        match self {
            Self::Spin(manifest) => Ok(Self::PrebuiltSpin(manifest)),
            Self::Directory(..) | Self::Adapted { .. } | Self::Linux(_) => {
                Err(Error::Inapplicable("--no-build needs a spin.toml or a .wasm file"))
            }
            Self::Command { output, .. } => Ok(*output),
            built => Ok(built),
        }
    }

    /// Derives the app's name from the name of the file or directory.
    ///
    /// # Errors
    /// Fails if that contains no ASCII letter.
    pub fn default_name(&self) -> Result<String, Error> {
        let source = match self {
            Self::Image(reference) => {
                reference.rsplit('/').next().and_then(|last| last.split([':', '@']).next()).map(Into::into)
            }
            Self::Binary(file) => file.file_stem().map(ToOwned::to_owned),
            Self::Spin(manifest) | Self::PrebuiltSpin(manifest) => {
                dunce::canonicalize(parent(manifest)).ok().and_then(|dir| dir.file_name().map(ToOwned::to_owned))
            }
            _ => self.dir().and_then(Path::file_name).map(ToOwned::to_owned),
        };
        derive_name(&source.unwrap_or_default())
    }

    /// Lists the files whose changes require a new version.
    pub fn sources(&self) -> Vec<Source> {
        match self {
            // The files of a site are among the options' paths.
            Self::Image(_) | Self::Site(_) => Vec::new(),
            Self::Binary(file) => vec![Source::Path(file.clone())],
            Self::Directory(dir, _)
            | Self::Adapted { dir, .. }
            | Self::Command { dir, .. }
            | Self::Linux(LinuxProject { dir, .. }) => {
                vec![Source::Project(dir.clone())]
            }
            Self::Spin(manifest) | Self::PrebuiltSpin(manifest) => {
                // The build reports an invalid manifest.
                let app = read_spin_manifest(manifest);
                let is_built = matches!(self, Self::Spin(_));
                let mut sources = app.map(|app| spin_sources(&app, parent(manifest), is_built)).unwrap_or_default();
                sources.push(Source::Path(manifest.clone()));
                sources
            }
        }
    }
}

/// The names of the files that identify a project, in order of precedence.
pub fn marker_files() -> Vec<&'static str> {
    [SPIN_MANIFEST].into_iter().chain(MARKERS.map(|(marker, _)| marker)).collect()
}

/// Turns the name of a file or directory into an app's name.
///
/// # Errors
/// Fails if it contains no ASCII letter.
pub fn derive_name(source: &OsStr) -> Result<String, Error> {
    let source = source.to_string_lossy().to_ascii_lowercase();
    let words = source.trim_start_matches(|first: char| !first.is_ascii_alphabetic());
    let words = words.split(|character: char| !character.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut name = words.collect::<Vec<_>>().join("-");
    name.truncate(63);
    values::app_name(name.trim_end_matches('-')).map_err(|_| Error::NoName(source.to_string()))
}

/// Reads the `package.json` in `dir`.
///
/// # Errors
/// Fails if the file is unreadable or not JSON.
pub fn read_package(dir: &Path) -> Result<Value, Error> {
    let path = dir.join("package.json");
    let text = fs_utils::text::read(&path).map_err(Error::file(&path))?;
    serde_json::from_str(&text).map_err(|error| BuildError::Settings(format!("package.json: {error}")).into())
}

/// Returns the `main` of a `package.json`, if that is a Wasm binary.
pub fn wasm_main(package: &Value) -> Option<&str> {
    package["main"].as_str().filter(|main| main.ends_with(".wasm"))
}

/// Reads and validates a Spin manifest.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_spin_manifest(path: &Path) -> Result<App, Error> {
    let text = fs_utils::text::read(path).map_err(Error::file(path))?;
    App::from_manifest(&text).map_err(|error| Error::SpinManifest { path: path.to_owned(), source: Box::new(error) })
}

/// The directory of a file with an absolute path.
pub fn parent(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

/// A tag or digest is required, so that a mistyped path is not looked up in a registry.
pub fn is_image_reference(text: &str) -> bool {
    // A backslash tells a Windows path with a drive letter from a name with a tag.
    !text.starts_with(['.', '/'])
        && !text.contains('\\')
        && text.rsplit('/').next().is_some_and(|last| last.contains(':'))
}

/// Whether a `pyproject.toml` has the settings with which componentize-py builds the whole app.
fn has_coracle_table(pyproject: &str) -> bool {
    let parsed = toml::from_str::<Value>(pyproject);
    parsed.map_or_else(|_| pyproject.contains("[tool.coracle]"), |project| project["tool"]["coracle"].is_object())
}

fn has_python_app(dir: &Path) -> bool {
    let read = |file: &str| fs_utils::text::read(&dir.join(file)).unwrap_or_default().to_ascii_lowercase();
    let manifests = ["pyproject.toml", "Pipfile"].map(read).concat();
    PYTHON_SERVERS.split(' ').any(|name| manifests.contains(name))
        || PYTHON_APP_FILES.iter().any(|file| dir.join(file).exists())
}

fn spin_sources(app: &App, dir: &Path, is_built: bool) -> Vec<Source> {
    let mut sources = Vec::new();
    for component in &app.components {
        match (&component.build, &component.source) {
            (Some(build), _) if is_built && !build.commands.is_empty() => {
                let workdir = dir.join(build.workdir.as_deref().unwrap_or_default());
                sources.extend(build.watch.iter().map(|glob| Source::glob(&workdir, glob)));
                sources.extend(build.watch.is_empty().then_some(Source::Project(workdir)));
            }
            (_, spin_app::Source::Path(binary)) => sources.push(Source::Path(dir.join(binary))),
            _ => {}
        }

        sources.extend(component.files.iter().filter_map(|mount| match mount {
            FileMount::Pattern(glob) => Some(Source::glob(dir, glob)),
            FileMount::Placement { source, .. } => Some(Source::Path(dir.join(source))),
            FileMount::Blob { .. } | FileMount::Inline { .. } => None,
        }));
    }
    sources
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn drive_letter_is_not_an_image_name() {
        assert!(!is_image_reference(r"C:\shop\app.wasm"));
        assert!(!is_image_reference("C:/shop/app.wasm"));
    }

    #[test]
    fn spin_manifest_takes_precedence_over_language() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().canonicalize().unwrap();
        assert!(Project::detect(&dir, false).unwrap_err().to_string().contains("coracle new"));

        fs::write(dir.join("Cargo.toml"), "").unwrap();
        assert_eq!(Project::detect(&dir, false).unwrap(), Project::Directory(dir.clone(), Language::Rust));
        fs::write(dir.join("spin.toml"), "").unwrap();
        assert_eq!(Project::detect(&dir, false).unwrap(), Project::Spin(dir.join("spin.toml")));
    }

    #[test]
    fn directory_without_a_handler_is_a_site() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().canonicalize().unwrap();
        fs::write(dir.join("index.html"), "").unwrap();
        assert_eq!(Project::detect(&dir, false).unwrap(), Project::Site(dir.clone()));

        let handler = Project::Directory(dir.clone(), Language::JavaScript);
        fs::write(dir.join("package.json"), r#"{"scripts": {"build": "make"}}"#).unwrap();
        assert_eq!(Project::detect(&dir, false).unwrap(), handler);
        assert_eq!(Project::detect(&dir, true).unwrap(), Project::Site(dir.clone()));
        fs::write(dir.join("package.json"), r#"{"main": "app.wasm"}"#).unwrap();
        assert_eq!(Project::detect(&dir, true).unwrap(), handler);
    }

    #[test]
    fn ordinary_projects_get_their_adapter() {
        let detect = |files: &[(&str, &str)], has_assets| {
            let dir = tempfile::tempdir().unwrap();
            files.iter().for_each(|(file, content)| fs::write(dir.path().join(file), content).unwrap());
            match Project::detect(dir.path(), has_assets).unwrap() {
                Project::Adapted { adapter, entry, .. } => {
                    Some(format!("{} {}", adapter.name(), entry.unwrap_or_default()))
                }
                _ => None,
            }
        };
        let hono = ("package.json", r#"{"dependencies": {"hono": "4"}}"#);
        let vite = ("package.json", r#"{"devDependencies": {"vite": "7"}}"#);
        let express = ("server.js", "express().listen(3000)");

        assert_eq!(detect(&[hono, ("index.ts", "export default app")], true).unwrap(), "javascript index.ts");
        assert_eq!(detect(&[("package.json", "{}"), express], false).unwrap(), "javascript server.js");
        assert_eq!(detect(&[("package.json", "{}"), express], true), None, "a site's development server");
        assert_eq!(detect(&[vite, ("app.js", "export default { mounted() { fetch(url) } }")], false), None);
        assert_eq!(detect(&[("package.json", "{}"), ("pyproject.toml", "")], false).unwrap(), "python ");
        assert_eq!(detect(&[("requirements.txt", ""), ("pyproject.toml", "[tool.coracle]")], false), None);
        assert_eq!(detect(&[("main.go", ""), ("index.html", "")], false).unwrap(), "go ");
    }

    #[test]
    fn tools_and_scripts_beside_assets_are_no_handler() {
        let is_site = |files: &[(&str, &str)]| {
            let dir = tempfile::tempdir().unwrap();
            files.iter().for_each(|(file, content)| fs::write(dir.path().join(file), content).unwrap());
            Project::detect(dir.path(), true).unwrap().site().is_some()
        };
        let package = ("package.json", "{}");
        let mkdocs = ("pyproject.toml", "project.dependencies = ['mkdocs']");

        assert!(is_site(&[mkdocs]));
        assert!(is_site(&[mkdocs, package]));
        assert!(is_site(&[("main.go", "")]));
        assert!(is_site(&[package, ("app.js", "export default { mounted() { fetch(url).then(show) } }")]));
        assert!(!is_site(&[package, ("app.js", "export default { async fetch(request) { return page } }")]));
        assert!(!is_site(&[("pyproject.toml", "project.dependencies = ['Flask']")]));
    }

    #[test]
    fn default_name_is_a_dns_label() {
        let name = |file: &str| Project::Binary(PathBuf::from(file)).default_name().ok();
        assert_eq!(name("/a/Hello_HTTP.v2.wasm").as_deref(), Some("hello-http-v2"));
        assert_eq!(name("/a/01 café.wasm").as_deref(), Some("caf"));
        assert_eq!(name(&format!("/{}-b.wasm", "a".repeat(62))), Some("a".repeat(62)));
        assert_eq!(name("/a/123.wasm"), None);
    }
}
