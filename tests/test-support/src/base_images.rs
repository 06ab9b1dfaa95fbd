//! Stand-ins for the official base images, made of this host's interpreters.

use std::{fs, process::Command};

use serde_json::json;

use crate::{FakeRegistry, HostImage, host_image::stdout_of};

/// The parts of Python's library that no app of the tests imports, and that are large.
const UNUSED_MODULES: [&str; 7] =
    ["__pycache__", "config-", "ensurepip", "idlelib", "lib2to3", "site-packages", "test"];
/// The libraries that manylinux wheels may expect of a system.
const SYSTEM_LIBRARIES: [&str; 6] =
    ["libdl.so.2", "libpthread.so.0", "libresolv.so.2", "librt.so.1", "libstdc++.so.6", "libutil.so.1"];

/// Returns a `registries.yaml` that makes `registry` the mirror of Docker Hub.
pub fn mirror_config(registry: &FakeRegistry) -> String {
    format!("mirrors: {{docker.io: {{endpoint: ['http://{}']}}}}", registry.host())
}

/// Serves `python:VERSION-slim`.
pub fn serve_python(registry: &FakeRegistry) {
    let script =
        "import os, sys; print(sys._base_executable, os.path.dirname(os.__file__), '%d.%d' % sys.version_info[:2])";
    let [program, library, version] = words(Command::new("python3").args(["-c", script]));

    let mut image = with_shell();
    image.copy(program, "/usr/local/bin/python3").symlink("/usr/local/bin/python", "python3");
    for module in fs::read_dir(library).expect("list directory").flatten() {
        let name = module.file_name().to_string_lossy().into_owned();
        if module.path().exists() && !UNUSED_MODULES.iter().any(|unused| name.starts_with(unused)) {
            image.copy(module.path(), &format!("/usr/local/lib/python{version}/{name}"));
        }
    }
    for name in SYSTEM_LIBRARIES {
        let [path] = words(Command::new("cc").arg(format!("-print-file-name={name}")));
        image.copy(path, &format!("/usr/lib/{name}"));
    }

    let config = json!({"Env": ["PATH=/usr/local/bin:/bin", format!("PYTHON_VERSION={version}")], "Cmd": ["python3"]});
    image.serve(registry, "library/python", &format!("{version}-slim"), &config);
}

/// Serves `node:MAJOR-slim`.
pub fn serve_node(registry: &FakeRegistry) {
    let [program, version] = words(Command::new("node").args(["-p", "`${process.execPath} ${process.versions.node}`"]));
    let mut image = with_shell();
    image.copy(program, "/usr/local/bin/node");

    let major = version.split('.').next().expect("a major version");
    let config = json!({"Env": ["PATH=/usr/local/bin:/bin", format!("NODE_VERSION={version}")], "Cmd": ["node"]});
    image.serve(registry, "library/node", &format!("{major}-slim"), &config);
}

fn with_shell() -> HostImage {
    let mut image = HostImage::with_busybox();
    image
        .symlink("/usr/bin/env", "/bin/busybox")
        .file("/etc/passwd", "nobody:x:65534:65534::/nonexistent:/bin/false\n");
    image
}

fn words<const COUNT: usize>(command: &mut Command) -> [String; COUNT] {
    let words = Vec::from_iter(stdout_of(command).split_whitespace().map(str::to_owned));
    words.try_into().expect("the expected number of words")
}
