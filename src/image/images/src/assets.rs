//! The image layer that holds static assets: an [`Index`] as one line of JSON, followed by the content of the files.
//!
//! A node serves the layer in place and never unpacks it. `assets/sample-v1` is an example. `sample-v2` adds `handlerFirst`, and
//! `sample-v3` adds `headers` and `redirects`.

#[cfg(test)]
mod fuzz;
mod header_rules;
mod redirects;
mod route_patterns;
mod url_pattern;

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read},
};

use serde::{Deserialize, Serialize};

pub use self::{
    header_rules::HeaderRules,
    redirects::{Redirect, Redirects},
    route_patterns::{PatternError, RoutePatterns},
};

/// Maximum number of files.
pub(crate) const FILES_MAX: usize = 20_000;
/// Maximum length of a file's URL path.
pub(crate) const PATH_BYTES_MAX: usize = 1024;
/// Maximum size of the index, including its newline.
const INDEX_BYTES_MAX: u64 = 16 << 20;
/// Maximum length of a content type or a hash.
const HEADER_BYTES_MAX: usize = 255;

/// The reason that an assets layer is unusable.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The layer cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The index exceeds a limit, or is not terminated.
    #[error("the index is truncated, or has more than {FILES_MAX} files or {INDEX_BYTES_MAX} bytes")]
    Size,
    /// The index does not parse.
    #[error("malformed index: {0}")]
    Json(#[from] serde_json::Error),
    /// The entry with this path is invalid, or is the fallback and missing.
    #[error("invalid index entry {0:?}")]
    Entry(String),
}

/// The files of an assets layer. Unknown fields are rejected, because they could change what is served.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Index {
    /// If false, the image's component is a placeholder that must not be called.
    pub has_handler: bool,
    /// The key in `files` of the single-page fallback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// The paths whose requests go to the handler, even if they have a file.
    #[serde(default, skip_serializing_if = "RoutePatterns::is_empty")]
    pub handler_first: RoutePatterns,
    /// The text of the [`HeaderRules`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub headers: String,
    /// The text of the [`Redirects`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub redirects: String,
    /// By decoded URL path, such as `/docs/index.html`.
    pub files: BTreeMap<String, File>,
}

/// One file and its representations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct File {
    /// The value of `Content-Type`.
    pub content_type: String,
    /// The unencoded content.
    pub identity: Content,
    /// The content for `Content-Encoding: gzip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gzip: Option<Content>,
}

/// A byte range of the layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Content {
    /// Counted from the end of the index.
    pub offset: u64,
    /// The size in bytes.
    pub length: u64,
    /// A hash of the bytes in hex, which serves as the ETag.
    pub hash: String,
}

impl Index {
    /// Reads the index of an untrusted layer of `layer_bytes`, and returns it with its own size. All content then lies
    /// within the layer, and all content types and hashes are valid header values.
    ///
    /// # Errors
    /// Fails if the layer cannot be read or the index is invalid.
    pub fn read(layer: impl Read, layer_bytes: u64) -> Result<(Self, u64), IndexError> {
        let mut line = Vec::new();
        BufReader::new(layer.take(layer_bytes.min(INDEX_BYTES_MAX))).read_until(b'\n', &mut line)?;
        if !line.ends_with(b"\n") {
            return Err(IndexError::Size);
        }

        let index: Self = serde_json::from_slice(&line)?;
        if index.files.len() > FILES_MAX {
            return Err(IndexError::Size);
        }

        let index_bytes = line.len() as u64;
        let content_bytes = layer_bytes - index_bytes;
        let invalid = index.files.iter().find(|(path, file)| !is_valid_path(path) || !file.is_valid(content_bytes));
        let missing = index.fallback.as_ref().filter(|path| !index.files.contains_key(*path));
        if let Some(path) = invalid.map(|(path, _)| path).or(missing) {
            return Err(IndexError::Entry(path.chars().take(PATH_BYTES_MAX).collect()));
        }
        Ok((index, index_bytes))
    }
}

impl File {
    fn representations(&self) -> impl Iterator<Item = &Content> {
        std::iter::once(&self.identity).chain(&self.gzip)
    }

    fn is_valid(&self, content_bytes: u64) -> bool {
        let is_valid = |content: &Content| {
            content.offset.checked_add(content.length).is_some_and(|end| end <= content_bytes)
                && content.hash.len() <= HEADER_BYTES_MAX
                && content.hash.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        self.content_type.len() <= HEADER_BYTES_MAX
            && self.content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'))
            && self.representations().all(is_valid)
    }
}

/// Returns whether `path` is absolute and normalized. Browsers read `//` and `/\` as the start of another host, and
/// drop some control characters, so only such a path is safe in a redirect.
pub(crate) fn is_valid_path(path: &str) -> bool {
    let is_name =
        |name: &str| !matches!(name, "" | "." | "..") && !name.contains(|it: char| it == '\\' || it.is_control());
    path.len() <= PATH_BYTES_MAX && path.strip_prefix('/').is_some_and(|path| path.split('/').all(is_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = include_str!("assets/sample-v1");

    fn read(layer: &str) -> Result<(Index, u64), IndexError> {
        Index::read(layer.as_bytes(), layer.len() as u64)
    }

    #[test]
    fn sample_of_version_1_is_read_and_written_unchanged() {
        let (index, index_bytes) = read(SAMPLE).expect("a valid layer");
        let (line, content) = SAMPLE.split_at(index_bytes as usize);
        let text = |it: &Content| &content[it.offset as usize..][..it.length as usize];

        assert_eq!(Vec::from_iter(index.files["/app.js"].representations().map(text)), ["script", "gzip"]);
        assert_eq!(text(&index.files["/index.html"].identity), "home\n");
        assert_eq!(serde_json::to_string(&index).expect("JSON"), line.trim_end());
    }

    #[test]
    fn sample_of_version_2_is_read_and_written_unchanged() {
        let sample = include_str!("assets/sample-v2");
        let (index, index_bytes) = read(sample).expect("a valid layer");

        assert!(index.handler_first.matches("/index.html") && !index.handler_first.matches("/app.js"));
        assert_eq!(serde_json::to_string(&index).expect("JSON"), sample[..index_bytes as usize].trim_end());
        assert!(read(&sample.replace("!/*.js", "*.js")).is_err());
    }

    #[test]
    fn sample_of_version_3_is_read_and_written_unchanged() {
        let sample = include_str!("assets/sample-v3");
        let (index, index_bytes) = read(sample).expect("a valid layer");

        assert_eq!((index.headers.as_str(), index.redirects.as_str()), ("/*\n  X-Frame-Options: DENY\n", "/old /\n"));
        assert_eq!(serde_json::to_string(&index).expect("JSON"), sample[..index_bytes as usize].trim_end());
    }

    #[test]
    fn invalid_index_is_rejected() {
        for (valid, invalid) in [
            (r#""length":5"#, r#""length":6"#),
            (r#""offset":10"#, r#""offset":18446744073709551615"#),
            ("/app.js", "//app.js"),
            ("/app.js", r"/\\app.js"),
            ("/app.js", "/../app.js"),
            ("text/html", r"text/html\r\n"),
            (r#""hash":"a1""#, r#""hash":"\"""#),
            (r#""fallback":"/index.html""#, r#""fallback":"/missing""#),
            (r#""fallback""#, r#""unknown""#),
            ("\n", ""),
        ] {
            assert!(read(&SAMPLE.replace(valid, invalid)).is_err(), "{invalid}");
        }
    }
}
