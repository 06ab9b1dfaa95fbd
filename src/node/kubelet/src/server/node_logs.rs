//! `/logs/`, a read-only file server for the node's `/var/log`.
//!
//! Pods may write there through `hostPath` volumes. Unlike upstream, a symlink therefore cannot lead out of the
//! directory, and only regular files are opened.

use std::{
    fmt::Write,
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
};

use axum::{
    Router,
    body::Body,
    extract,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rustix::{fs::OFlags, io::Errno};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

const NODE_LOG_DIR: &str = "/var/log";
const CHUNK_BYTES: usize = 64 << 10;
/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route("/logs", get(async || redirect("logs")))
        .route("/logs/", get(async || serve(String::new()).await))
        .route("/logs/{*path}", get(async |extract::Path(path): extract::Path<String>| serve(path).await))
}

async fn serve(path: String) -> Response {
    let response = tokio::task::spawn_blocking(move || respond(Path::new(NODE_LOG_DIR), &path)).await;
    response.unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response())
}

fn respond(root: &Path, path: &str) -> Response {
    open(root, path).unwrap_or_else(|error| {
        let failure = match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG | Errno::INVAL) => {
                (StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
            }
            Some(Errno::ACCESS | Errno::PERM | Errno::XDEV | Errno::LOOP) => {
                (StatusCode::FORBIDDEN, "403 Forbidden\n".to_owned())
            }
            _ => (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to read {path:?}: {error}\n")),
        };
        failure.into_response()
    })
}

fn open(root: &Path, path: &str) -> io::Result<Response> {
    let entry = ConfinedDir::open(root, Symlinks::Beneath)?.open_at(Path::new(path), OFlags::PATH)?;
    let opened = proc_fd_path(&entry);
    let metadata = fs::metadata(&opened)?;

    if metadata.is_dir() {
        // The links of a listing are relative, so its URL must end with a slash.
        return Ok(match path.rsplit('/').next().unwrap_or_default() {
            "" => ([(header::CONTENT_TYPE, "text/html; charset=utf-8")], listing(&opened)?).into_response(),
            name => redirect(name),
        });
    }
    if !metadata.is_file() {
        return Err(Errno::ACCESS.into());
    }

    // The response ends at the current size of a growing file. A browser must not render a log as HTML.
    let content = tokio::fs::File::from_std(File::open(&opened)?).take(metadata.len());
    let headers = [(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((headers, Body::from_stream(ReaderStream::with_capacity(content, CHUNK_BYTES))).into_response())
}

/// The location is relative, so that it also works behind the API server's proxy.
fn redirect(dir: &str) -> Response {
    let location = format!("{}/", percent_encode(dir.as_bytes(), ESCAPED));
    (StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, location)]).into_response()
}

/// Renders a directory in the format of Go's `http.FileServer`, which clients of this route parse.
fn listing(dir: &Path) -> io::Result<String> {
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);

    let mut html = "<!doctype html>\n<meta name=\"viewport\" content=\"width=device-width\">\n<pre>\n".to_owned();
    for entry in entries {
        let name = entry.file_name();
        let slash = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
        let href = percent_encode(name.as_bytes(), ESCAPED);
        let text = escape_html(&name.to_string_lossy());
        let _ = writeln!(html, "<a href=\"{href}{slash}\">{text}{slash}</a>");
    }
    Ok(html + "</pre>\n")
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;").replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, FileType, Mode};

    use super::*;

    async fn get(root: &Path, path: &str) -> (u16, String) {
        let response = respond(root, path);
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.expect("a body");
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test]
    async fn only_regular_files_inside_the_directory_are_served() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("log");
        let secret = dir.path().join("secret");
        fs::create_dir_all(root.join("pods")).expect("a directory");
        fs::write(root.join("pods/0.log"), "line\n").expect("a log");
        fs::write(&secret, "secret").expect("a file");
        symlink("pods/0.log", root.join("inside")).expect("a symlink");
        symlink("../secret", root.join("relative")).expect("a symlink");
        symlink(&secret, root.join("absolute")).expect("a symlink");
        rustix::fs::mknodat(CWD, root.join("fifo"), FileType::Fifo, Mode::RWXU, 0).expect("a FIFO");

        assert_eq!(get(&root, "inside").await, (200, "line\n".to_owned()));
        for path in ["relative", "absolute", "../secret", "pods/../../secret", &secret.to_string_lossy(), "fifo"] {
            assert_eq!(get(&root, path).await.0, 403, "{path}");
        }
        for (path, status) in [("missing", 404), ("a\0b", 404), ("inside/x", 404), ("pods", 301), ("pods/", 200)] {
            assert_eq!(get(&root, path).await.0, status, "{path}");
        }
    }

    #[tokio::test]
    async fn names_are_escaped_in_listings() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("a:b")).expect("a directory");
        fs::write(dir.path().join("<b>\"x\"&"), "").expect("a file");

        let (_, html) = get(dir.path(), "").await;
        let links = "<a href=\"%3Cb%3E%22x%22%26\">&lt;b&gt;&#34;x&#34;&amp;</a>\n<a href=\"a%3Ab/\">a:b/</a>\n";
        assert!(html.ends_with(&format!("<pre>\n{links}</pre>\n")), "{html}");
    }
}
