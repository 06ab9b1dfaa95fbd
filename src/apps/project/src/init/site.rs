//! Derives the build and the output directory of a static site.

use std::path::Path;

use regex::Regex;
use serde_json::{Value, json};

use super::{files, health};
use crate::{
    Error,
    build::BuildError,
    detect::javascript::{depends_on, site_builder},
    file::FILE_NAME,
};

/// Packages whose build is a server for Node.js.
const SERVER_BUILDERS: [&str; 8] = [
    "next",
    "nuxt",
    "@sveltejs/kit",
    "@remix-run/dev",
    "@react-router/dev",
    "@tanstack/react-start",
    "@solidjs/start",
    "@astrojs/node",
];
const COMMON_OUTPUTS: [&str; 4] = ["dist", "build", "out", "public"];
/// The extensions of code that only a server runs.
const SERVER_EXTENSIONS: [&str; 2] = ["go", "php"];

/// Returns the keys for a directory that has an index page, and nothing to build.
///
/// # Errors
/// Fails if it also has a server's sources, which a site would publish and not run.
pub fn describe_plain(dir: &Path) -> Result<String, Error> {
    let patterns = SERVER_EXTENSIONS.into_iter().flat_map(|suffix| [format!("*.{suffix}"), format!("*/*.{suffix}")]);
    if let Some(source) = patterns.flat_map(|pattern| files(dir, &pattern).next()).next() {
        return Err(Error::ServerCode(source));
    }
    Ok(format!("{}\n[assets]\ndirectory = \".\"\n", health("/")))
}

/// Returns the keys for a package.
///
/// # Errors
/// Fails if the output is unknown, or is a server.
pub fn describe(dir: &Path, package: &Value) -> Result<String, Error> {
    let script = package["scripts"]["build"].as_str();
    let builder = site_builder(package);
    let by_hand = format!("set `build.command` and `assets.directory` in {FILE_NAME}");
    if let Some(name) = SERVER_BUILDERS.into_iter().find(|name| depends_on(package, name))
        && !depends_on(package, "@sveltejs/adapter-static")
    {
        let reason = format!("{name} builds a server for Node.js; if the project exports a static site, {by_hand}");
        return Err(BuildError::Unsupported(reason).into());
    }

    let has_index = |output: &&str| dir.join(output).join("index.html").is_file();
    let Some(mut output) =
        builder.map(|builder| builder.output).or_else(|| COMMON_OUTPUTS.into_iter().find(has_index)).map(str::to_owned)
    else {
        return Err(Error::UnknownPackage { dir: dir.to_owned(), by_hand });
    };

    let mut command = script.map(|_| "npm run build".to_owned());
    if builder.is_some_and(|builder| builder.package == "vite") {
        let config = files(dir, "vite.config.*").find_map(|path| fs_utils::text::read(&path).ok()).unwrap_or_default();
        output = vite_output(&config, script.unwrap_or_default());
        // The site is served at the root of its host, and not below the path that suits GitHub Pages.
        if script.is_some_and(|line| line.trim_end().ends_with("vite build")) && option(&config, "base").is_some() {
            command = Some("npm run build -- --base=/".to_owned());
        }
        command.get_or_insert_with(|| "npm exec vite build".to_owned());
    }

    let mut text = health("/");
    if let Some(command) = command {
        text += &format!("\n[build]\ncommand = {}\n", json!(command));
    }
    text += &format!("\n[assets]\ndirectory = {}\n", json!(output));
    if builder.is_some_and(|builder| builder.is_single_page) {
        text += "fallback = \"index.html\"\n";
    }
    Ok(text)
}

/// Returns the output directory, as far as string literals give it. A wrong result is a missing directory, which the
/// deployment reports.
fn vite_output(config: &str, script: &str) -> String {
    let flag = script.split([' ', '=']).skip_while(|word| *word != "--outDir").nth(1);
    let expression = option(config, "outDir");
    let output = flag.map(str::to_owned).or_else(|| literal_path(expression?)).unwrap_or_else(|| "dist".to_owned());

    let is_absolute = expression.is_some_and(|expression| expression.contains('(') || expression.contains("dirname"));
    match option(config, "root").and_then(literal_path) {
        Some(root) if !is_absolute => format!("{root}/{output}"),
        _ => output,
    }
}

/// Returns the expression of the first option `name` that is not commented out.
fn option<'a>(config: &'a str, name: &str) -> Option<&'a str> {
    let pattern = format!(r"(?m)^(?:[^/\n]|/[^/\n])*?(?-u:\b){name}\s*:\s*((?:\([^\n]*?\)|[^,}}\n])+)");
    Some(Regex::new(&pattern).expect("a valid pattern").captures(config)?.get(1)?.as_str())
}

/// Joins the string literals of an expression such as `resolve(__dirname, "dist", "public")`.
fn literal_path(expression: &str) -> Option<String> {
    let literals = Vec::from_iter(expression.split(['"', '\'']).skip(1).step_by(2));
    (!literals.is_empty()).then(|| literals.join("/"))
}
