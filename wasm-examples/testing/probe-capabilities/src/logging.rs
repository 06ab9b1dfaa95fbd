use self::wasi::{logging::logging as unversioned, logging0_1_0_draft::logging as draft};

wit_bindgen::generate!({ path: "../../../src/wasm-capabilities/wit/logging", generate_all });

pub fn log(message: &str) {
    draft::log(draft::Level::Warn, "draft", message);
    unversioned::log(unversioned::Level::Critical, "", message);
}
