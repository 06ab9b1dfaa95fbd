//! The embedded files of the page. `build.rs` generates those in `OUT_DIR`.

use axum::{Router, routing::get};
use http::header;

macro_rules! generated {
    ($name:literal) => {
        include_str!(concat!(env!("OUT_DIR"), "/", $name))
    };
}

/// The reason the page could not be bundled, or the empty string.
pub const BUILD_ERROR: &str = generated!("error.txt");

/// With Trusted Types required and no policy allowed, the browser rejects `innerHTML` and every other HTML sink.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// The path, content type and content of each file.
const FILES: [(&str, &str, &str); 5] = [
    ("/", "text/html; charset=utf-8", include_str!("../web/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("../web/icon.svg")),
    ("/main.js", "text/javascript; charset=utf-8", generated!("main.js")),
    ("/main.css", "text/css; charset=utf-8", generated!("main.css")),
    ("/licenses.txt", "text/plain; charset=utf-8", generated!("licenses.txt")),
];

pub fn routes() -> Router {
    FILES.into_iter().fold(Router::new(), |router, (path, content_type, content)| {
        let headers =
            [(header::CONTENT_TYPE, content_type), (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)];
        router.route(path, get((headers, content)))
    })
}
