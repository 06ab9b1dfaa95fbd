//! Resolves a URL path to a file of the index.

use images::assets::{File, Index};
use percent_encoding::percent_decode_str;

/// A path with one of these extensions is never a route of a single-page app.
const FILE_EXTENSIONS: &str =
    "avif cjs css gif ico jpeg jpg js json map mjs pdf png svg txt wasm webp woff woff2 xml zip";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route<'a> {
    /// The path names this file.
    File(&'a File),
    /// The path names this file without `index.html` or `.html`.
    Page(&'a File),
    /// The path lacks the final slash of a directory with an `index.html`.
    Directory,
    Missing(PathKind),
}

/// The form of a path that has no file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathKind {
    /// It has no extension, like `/users/7`.
    Page,
    /// It has an unfamiliar extension, like `/users/j.doe`.
    Ambiguous,
    /// It has a familiar extension, names a dotfile or is malformed.
    File,
}

impl PathKind {
    fn of(path: &str) -> Self {
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_familiar = |extension| FILE_EXTENSIONS.split(' ').any(|known| known.eq_ignore_ascii_case(extension));
        match name.rsplit_once('.') {
            _ if path.contains("/.") => Self::File,
            Some((_, extension)) if is_familiar(extension) => Self::File,
            Some(_) => Self::Ambiguous,
            None => Self::Page,
        }
    }

    pub fn gets_fallback(self, is_navigation: bool) -> bool {
        self == Self::Page || (self == Self::Ambiguous && is_navigation)
    }
}

/// Looks up a percent-encoded path. It is not normalized, so a proxy's rule for a prefix covers every path to the files
/// below it.
pub(super) fn route<'a>(index: &'a Index, encoded: &str) -> Route<'a> {
    let Ok(path) = percent_decode_str(encoded).decode_utf8() else { return Route::Missing(PathKind::File) };
    // `%2F` is a part of a name, and no file's name has a slash.
    if path.len() != encoded.len() && path.matches('/').count() != encoded.matches('/').count() {
        return Route::Missing(PathKind::of(&path));
    }
    if let Some(file) = index.files.get(&*path) {
        return Route::File(file);
    }

    let with_suffix = |suffix: &str| index.files.get(&[&*path, suffix].concat());
    match with_suffix(if path.ends_with('/') { "index.html" } else { ".html" }) {
        Some(file) => Route::Page(file),
        None if with_suffix("/index.html").is_some() => Route::Directory,
        None => Route::Missing(PathKind::of(&path)),
    }
}

/// Whether a request for a percent-encoded path must go to the handler. That also holds for the other paths of a page, or
/// `/admin.html` would bypass a pattern for `/admin`.
pub(super) fn is_handler_first(index: &Index, encoded: &str) -> bool {
    let patterns = &index.handler_first;
    if patterns.is_empty() {
        return false;
    }

    let path = percent_decode_str(encoded).decode_utf8_lossy();
    let file = match route(index, encoded) {
        Route::File(_) => path.into_owned(),
        Route::Page(_) if path.ends_with('/') => format!("{path}index.html"),
        Route::Page(_) => format!("{path}.html"),
        Route::Directory => format!("{path}/index.html"),
        Route::Missing(_) => return patterns.matches(&path),
    };
    let aliases = ["", ".html", "/index.html"].into_iter().filter_map(|suffix| file.strip_suffix(suffix));
    let directory = file.strip_suffix("index.html").filter(|directory| directory.ends_with('/'));
    aliases.chain(directory).any(|path| patterns.matches(path))
}

#[cfg(test)]
mod tests {
    use images::assets::Content;
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    fn index() -> Index {
        let file = |path: &str| {
            let identity = Content { offset: 0, length: 0, hash: String::new() };
            (path.to_owned(), File { content_type: path.to_owned(), identity, gzip: None })
        };
        let paths = ["/index.html", "/about.html", "/about/index.html", "/docs/index.html", "/docs/a é.txt"];
        let files = paths.into_iter().map(file).collect();
        Index { files, ..Index::default() }
    }

    #[test]
    fn path_resolves_to_a_file_a_page_or_a_directory() {
        let index = index();
        for (path, expected) in [
            ("/docs/a%20%C3%A9.txt", Route::File(&index.files["/docs/a é.txt"])),
            ("/", Route::Page(&index.files["/index.html"])),
            ("/about", Route::Page(&index.files["/about.html"])),
            ("/about/", Route::Page(&index.files["/about/index.html"])),
            ("/docs", Route::Directory),
            ("/users/7", Route::Missing(PathKind::Page)),
            ("/files/a%2Fb", Route::Missing(PathKind::Page)),
            ("/users/j.doe", Route::Missing(PathKind::Ambiguous)),
            ("/docs%2Findex.html", Route::Missing(PathKind::Ambiguous)),
            ("/missing.JS", Route::Missing(PathKind::File)),
            ("/.git/config", Route::Missing(PathKind::File)),
            ("/docs/../index.html", Route::Missing(PathKind::File)),
            ("/%ff", Route::Missing(PathKind::File)),
        ] {
            assert_eq!(route(&index, path), expected, "{path}");
        }
    }

    #[test]
    fn handler_comes_first_on_every_path_of_a_matching_file() {
        let paths =
            ["/about", "/about.html", "/%61bout", "/docs", "/docs/", "/docs/index", "/docs/index.html", "/api/a", "/"];
        for (patterns, expected) in [
            (&["/about"][..], &paths[..3]),
            (&["/*t.html"], &paths[..3]),
            (&["/docs/"], &paths[3..7]),
            (&["/docs"], &paths[3..7]),
            (&["/*", "!/about*", "!/docs*"], &paths[7..]),
        ] {
            let handler_first = Vec::from_iter(patterns.iter().map(|it| (*it).to_owned())).try_into().unwrap();
            let index = Index { handler_first, ..index() };
            let guarded = Vec::from_iter(paths.into_iter().filter(|path| is_handler_first(&index, path)));
            assert_eq!(guarded, expected, "{patterns:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_the_exact_directory_is_redirected(
            parts in vec(select(vec!["/", "docs", "\\", "%2f", "%5C", ".", "%2e", "%09", "%00", "%"]), 0..6),
        ) {
            let path = format!("/{}", parts.concat());
            prop_assert_eq!(route(&index(), &path) == Route::Directory, path == "/docs");
        }
    }
}
