//! Adds a directory of static files to an artifact, as the layer that [`crate::assets`] describes.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use build_context::Filter;
use flate2::{Compression, bufread::GzEncoder};
use oci::Digest;

use super::{
    Artifact, Blob, IGNORE_FILE, Omission, PackageError,
    asset_dir::{self, Listing},
    binary_layer, manifest_blob,
    private_files::read_optional,
    restrictions, wrap_binary,
};
use crate::{
    ImageError, Kind,
    assets::{self, Content, FILES_MAX, HeaderRules, Index, IndexError, PATH_BYTES_MAX, Redirects, RoutePatterns},
    layout::{ASSETS_CONFIG, ASSETS_LAYER, ASSETS_SPIN_APPLICATION, Format, SPIN_APPLICATION, WASM_LAYER},
};

/// Maximum total size of the files. With their compressed copies and the index, they fit in a layer.
pub(super) const BYTES_MAX: u64 = 256 << 20;
/// Compressing a smaller file saves no packet.
const COMPRESSED_BYTES_MIN: usize = 256;
/// Hex digits of the SHA-256 digest that make up an ETag.
const HASH_DIGITS: usize = 32;

/// The component of a site without a handler, which lets it run as any HTTP container. It is never instantiated.
///
/// ```wat
/// (component (instance) (export "fermyon:spin/inbound-http" (instance 0)))
/// ```
///
/// Of the HTTP exports, only this one links without a function.
const PLACEHOLDER: &[u8] = b"\0asm\x0d\0\x01\0\x05\x03\x01\x01\0\x0b\x1f\x01\0\x19fermyon:spin/inbound-http\x05\0\0";

/// A directory of static files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assets {
    /// The directory that is served as `/`.
    pub directory: PathBuf,
    /// The page of a single-page app, relative to `directory`.
    pub fallback: Option<String>,
    /// The paths whose requests go to the handler, even if they have a file.
    pub handler_first: RoutePatterns,
    /// Server code that is not published, although the artifact was not built from it.
    pub private: Vec<PathBuf>,
    /// The filter of the directory's project.
    pub filter: Filter,
}

/// The reason that a directory of static files cannot be packaged.
#[derive(Debug, thiserror::Error)]
pub enum AssetsError {
    /// A file or directory cannot be read.
    #[error("failed to read {path}: {source}")]
    Read {
        /// The host path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The directory has this manifest, so it would publish source code.
    #[error("the directory has a {0}, so it holds source code; put the static files in a directory of their own")]
    SourceDirectory(&'static str),
    /// A line of the ignore file does not parse.
    #[error("invalid {IGNORE_FILE}: {0}")]
    IgnoreFile(#[from] ignore::Error),
    /// The project's filter rejects the directory.
    #[error(transparent)]
    Filter(#[from] build_context::Error),
    /// The rule of another server restricts access to files that would be public here.
    #[error(
        "line {line} of {file} restricts access in a way that Coracle cannot enforce; put those files behind a handler with \
         `assets.handler_first`, or list them in {IGNORE_FILE}, and then delete the rule"
    )]
    Restriction {
        /// The file with the rule.
        file: String,
        /// The rule's line number.
        line: usize,
    },
    /// Responses would lack a security header.
    #[error("failed to apply the security header in line {line} of {}: {fault}", HeaderRules::FILE_NAME)]
    SecurityHeader {
        /// The header's line number.
        line: usize,
        /// The reason that the line does not apply.
        fault: &'static str,
    },
    /// The files that a handler should guard would be public.
    #[error(
        "some requests must go to a handler first, and this app is a static site; deploy the project with its handler"
    )]
    NoHandler,
    /// A symlink must not be followed.
    #[error("symlink {link} {problem}; remove it, or replace it with a copy")]
    Symlink {
        /// The symlink's path.
        link: PathBuf,
        /// The reason, as a predicate.
        problem: &'static str,
    },
    /// The path is a socket, FIFO or device.
    #[error("{0} is not a regular file")]
    NotAFile(PathBuf),
    /// The file has no URL path.
    #[error("path {0:?} is not UTF-8, has a backslash or control character, or is longer than {PATH_BYTES_MAX} bytes")]
    Name(PathBuf),
    /// There is nothing to serve.
    #[error("the directory has no files to publish, other than ignored ones")]
    Empty,
    /// The limit on the number of files is exceeded.
    #[error("the directory has more than {FILES_MAX} files or subdirectories")]
    TooMany,
    /// The limit on the total size is exceeded.
    #[error("the files are larger than {} MiB in total", BYTES_MAX >> 20)]
    TooLarge,
    /// The fallback is missing or skipped.
    #[error("the fallback {0:?} is not among the directory's published files")]
    Fallback(String),
    /// The app has no HTTP server that could serve the files.
    #[error("static files need an app that handles HTTP requests, or no app")]
    NotHttp,
    /// A node would reject the layer.
    #[error(transparent)]
    Index(#[from] IndexError),
}

impl AssetsError {
    /// Returns a `map_err` closure that wraps an I/O error on `path`.
    pub(super) fn read(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Read { path: path.to_owned(), source }
    }
}

impl Artifact {
    /// Packages a site without a handler.
    ///
    /// # Errors
    /// Fails if a file cannot be read or published, a limit is exceeded, or the fallback is missing.
    pub fn from_assets(assets: &Assets) -> Result<Self, ImageError> {
        let (layer, interface) = binary_layer(PLACEHOLDER.to_vec(), WASM_LAYER).expect("the placeholder is valid");
        let (config, manifest) = wrap_binary(Format::Component, layer.descriptor());
        let interfaces = BTreeMap::from([("site".to_owned(), interface)]);
        Self::new(manifest, config, vec![layer], interfaces).add_assets(assets, false)
    }

    /// Adds static files to an HTTP component or Spin application.
    ///
    /// # Errors
    /// Fails like [`Self::from_assets`], and if the app does not handle HTTP requests.
    pub fn with_assets(self, assets: &Assets) -> Result<Self, ImageError> {
        self.add_assets(assets, true)
    }

    fn add_assets(mut self, assets: &Assets, has_handler: bool) -> Result<Self, ImageError> {
        let serves_http = match &self.app {
            Some(app) => app.serves_http(),
            None => self.interfaces.values().any(|interface| interface.kind() == Some(Kind::Http)),
        };
        let packed = if serves_http { pack(assets, has_handler, &self.sources) } else { Err(AssetsError::NotHttp) };
        let failed =
            |source| ImageError::Package { file: assets.directory.clone(), source: PackageError::Assets(source) };
        let Packed { layer, published, omitted, skipped_rules } = packed.map_err(failed)?;
        self.layers.push(Blob::new(ASSETS_LAYER, layer));
        self.published = published;
        self.omitted = omitted;
        self.skipped_rules = skipped_rules;

        // A runtime that knows the original media types would run the app and ignore the files.
        self.config.media_type = ASSETS_CONFIG;
        for layer in self.layers.iter_mut().filter(|layer| layer.media_type == SPIN_APPLICATION) {
            layer.media_type = ASSETS_SPIN_APPLICATION;
        }
        self.manifest = manifest_blob(None, &self.config, self.layers.iter().map(Blob::descriptor).collect());
        Ok(self)
    }
}

/// The part of a layer that follows the index. Equal content is stored once.
#[derive(Default)]
struct ContentWriter {
    bytes: Vec<u8>,
    offsets: HashMap<String, u64>,
}

impl ContentWriter {
    fn add(&mut self, content: &[u8]) -> Content {
        let hash = Digest::of(content).hex()[..HASH_DIGITS].to_owned();
        let offset = *self.offsets.entry(hash.clone()).or_insert_with(|| {
            let offset = self.bytes.len() as u64;
            self.bytes.extend_from_slice(content);
            offset
        });
        Content { offset, length: content.len() as u64, hash }
    }
}

/// A layer, and the parts of its directory that it has and lacks.
struct Packed {
    layer: Vec<u8>,
    published: Vec<String>,
    omitted: BTreeMap<String, Omission>,
    skipped_rules: Vec<String>,
}

/// `code` has the host files of the handler.
fn pack(assets: &Assets, has_handler: bool, code: &[PathBuf]) -> Result<Packed, AssetsError> {
    let handler_first = assets.handler_first.clone();
    if !has_handler && !handler_first.is_empty() {
        return Err(AssetsError::NoHandler);
    }

    let Listing { files: sources, omitted } =
        asset_dir::list(&assets.directory, &assets.filter, has_handler, &[code, &assets.private].concat())?;
    let find_fallback = |name: &String| {
        let path = format!("/{}", name.replace('\\', "/").trim_start_matches("./").trim_start_matches('/'));
        if sources.contains_key(&path) { Ok(path) } else { Err(AssetsError::Fallback(name.clone())) }
    };
    let fallback = assets.fallback.as_ref().map(find_fallback).transpose()?;

    let mut writer = ContentWriter::default();
    let mut files = BTreeMap::new();
    for (path, host) in &sources {
        let content = read(host)?;
        let content_type = content_type(path);
        // A `.gz` or `.br` file beside it is not used, because it may be left over from an earlier build.
        let gzip = if is_compressible(&content_type) { compress(&content) } else { None };

        let identity = writer.add(&content);
        let gzip = gzip.map(|gzip| writer.add(&gzip));
        files.insert(path.clone(), assets::File { content_type, identity, gzip });
    }

    let headers = read_optional(&assets.directory.join(HeaderRules::FILE_NAME))?;
    let redirects = read_optional(&assets.directory.join(Redirects::FILE_NAME))?;
    restrictions::check(assets, &sources, &headers, &redirects)?;

    let mut skipped_rules = Vec::new();
    let mut skip = |file, line, fault| skipped_rules.push(format!("line {line} of {file} does not apply: {fault}"));
    HeaderRules::parse(&headers, |line, fault| skip(HeaderRules::FILE_NAME, line, fault));
    Redirects::parse(&redirects, |line, fault| skip(Redirects::FILE_NAME, line, fault));

    let index = Index { has_handler, fallback, handler_first, headers, redirects, files };
    let mut layer = serde_json::to_vec(&index).expect("serialization is infallible");
    layer.push(b'\n');
    layer.append(&mut writer.bytes);
    Index::read(layer.as_slice(), layer.len() as u64)?;
    Ok(Packed { layer, published: sources.into_keys().collect(), omitted, skipped_rules })
}

fn read(path: &Path) -> Result<Vec<u8>, AssetsError> {
    let mut content = Vec::new();
    let file = File::open(path).map_err(AssetsError::read(path))?;
    file.take(BYTES_MAX + 1).read_to_end(&mut content).map_err(AssetsError::read(path))?;
    if content.len() as u64 > BYTES_MAX { Err(AssetsError::TooLarge) } else { Ok(content) }
}

fn content_type(path: &str) -> String {
    let extension = path.rsplit_once('.').map(|(_, extension)| extension.to_ascii_lowercase()).unwrap_or_default();
    let media_type = match extension.as_str() {
        // `mime_guess` has no type for these, or not the registered one.
        "cjs" | "mjs" => "text/javascript",
        "map" => "application/json",
        "otf" => "font/otf",
        "woff" => "font/woff",
        // A charset parameter would override the document's own declaration.
        "xml" => "application/xml",
        other => mime_guess::from_ext(other).first_raw().unwrap_or("application/octet-stream"),
    };
    if media_type.starts_with("text/") { format!("{media_type}; charset=utf-8") } else { media_type.to_owned() }
}

fn is_compressible(content_type: &str) -> bool {
    content_type.starts_with("text/")
        || ["json", "xml", "/wasm", "/ttf", "/otf", "/x-icon"].iter().any(|suffix| content_type.ends_with(suffix))
}

/// Returns `None` unless gzip saves a tenth.
fn compress(content: &[u8]) -> Option<Vec<u8>> {
    if content.len() < COMPRESSED_BYTES_MIN {
        return None;
    }

    let mut gzip = Vec::new();
    GzEncoder::new(content, Compression::default()).read_to_end(&mut gzip).ok()?;
    (gzip.len() <= content.len() / 10 * 9).then_some(gzip)
}

#[cfg(test)]
mod tests;
