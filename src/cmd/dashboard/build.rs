//! Bundles the page with esbuild, after installing its locked libraries with npm.
//!
//! If that fails, the build continues without the page, so that `cargo install` needs no Node.js. `make` sets
//! `REQUIRE_DASHBOARD`, which turns the failure into an error.

use std::{env, error::Error, fs, io, path::Path, process::Command};

macro_rules! sources {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("web/", $path)))),*]
    };
}

/// The bundler's input. Including the files makes them sources of this script, whose checksums
/// `scripts/check-artifacts.sh` compares. `rerun-if-changed` would compare only modification times.
const SOURCES: &[(&str, &str)] = sources![
    "package.json",
    "package-lock.json",
    "tsconfig.json",
    "src/app.tsx",
    "src/cluster/api.ts",
    "src/cluster/health.ts",
    "src/cluster/hooks.ts",
    "src/cluster/informer.ts",
    "src/cluster/kinds.ts",
    "src/cluster/live.ts",
    "src/cluster/log_buffer.ts",
    "src/cluster/observable.ts",
    "src/cluster/operations.ts",
    "src/cluster/status.ts",
    "src/cluster/types.ts",
    "src/cluster/usage.ts",
    "src/cluster/wasm.ts",
    "src/components/common.tsx",
    "src/components/dialog.tsx",
    "src/components/plot.tsx",
    "src/components/table.tsx",
    "src/format.ts",
    "src/main.tsx",
    "src/route.ts",
    "src/style.css",
    "src/views/actions.tsx",
    "src/views/data.tsx",
    "src/views/dead_letters.tsx",
    "src/views/detail.tsx",
    "src/views/failures.tsx",
    "src/views/lists.tsx",
    "src/views/logs.tsx",
    "src/views/network.tsx",
    "src/views/overview.tsx",
    "src/views/owner_tree.tsx",
    "src/views/sites.tsx",
    "src/views/usage.tsx",
    "src/views/volumes.tsx",
    "src/views/wasm.tsx",
    "src/views/yaml.tsx",
];
/// The npm packages whose code ends up in the bundle.
const LIBRARIES: [&str; 3] = ["js-yaml", "preact", "uplot"];

fn main() -> Result<(), Box<dyn Error>> {
    // Any such line keeps Cargo from rerunning this script for every newer file in the package.
    println!("cargo::rerun-if-env-changed=NPM");
    let out_dir = env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?;
    let out_dir = Path::new(&out_dir);
    for name in ["main.js", "main.css", "licenses.txt", "error.txt"] {
        fs::write(out_dir.join(name), "")?;
    }

    let work_dir = out_dir.join("web");
    let result = bundle(&work_dir, out_dir);
    fs::remove_dir_all(work_dir)?;
    let Err(error) = result else { return Ok(()) };
    if env::var_os("REQUIRE_DASHBOARD").is_some() {
        return Err(error);
    }

    println!("cargo::warning=building without the dashboard: {error}");
    // A missing file always counts as changed, so the next build tries again.
    println!("cargo::rerun-if-changed={}", out_dir.join("missing").display());
    Ok(fs::write(out_dir.join("error.txt"), error.to_string())?)
}

fn bundle(work_dir: &Path, out_dir: &Path) -> Result<(), Box<dyn Error>> {
    for (path, content) in SOURCES {
        let path = work_dir.join(path);
        fs::create_dir_all(path.parent().unwrap_or(work_dir))?;
        fs::write(path, content)?;
    }

    npm(work_dir, &["ci", "--omit=dev", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"])?;
    npm(work_dir, &["run", "bundle"])?;
    for name in ["main.js", "main.css"] {
        fs::rename(work_dir.join("dist").join(name), out_dir.join(name))?;
    }

    let mut licenses = String::new();
    for library in LIBRARIES {
        let license = fs::read_to_string(work_dir.join("node_modules").join(library).join("LICENSE"))?;
        licenses += &format!("{library}\n\n{license}\n\n");
    }
    Ok(fs::write(out_dir.join("licenses.txt"), licenses)?)
}

/// Cargo shows npm's output if this script fails, or with `-vv`.
fn npm(dir: &Path, arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    let default = if cfg!(windows) { "npm.cmd" } else { "npm" };
    let mut command = Command::new(env::var_os("NPM").unwrap_or_else(|| default.into()));
    let status = command.args(arguments).current_dir(dir).stdout(io::stderr()).status();
    let status = status.map_err(|error| format!("failed to run npm: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("`npm {}` failed", arguments.join(" ")).into()) }
}
