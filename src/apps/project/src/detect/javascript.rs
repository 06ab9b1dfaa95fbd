//! Interprets a `package.json`: its scripts, and whether it handles requests or builds a static site.

use std::path::Path;

use regex::Regex;
use serde_json::Value;

const SCRIPT_CALL: &str = r"^(?:npm|pnpm|yarn|bun) +(?:run(?:-script)? +)?([\w:.-]+)$";
/// Limits the expansion of scripts that run each other.
const SCRIPT_DEPTH_MAX: usize = 4;
const EXTENSIONS: [&str; 6] = ["ts", "tsx", "mts", "js", "jsx", "mjs"];
const CONVENTIONAL_ENTRIES: [&str; 10] =
    ["src/index", "src/worker", "src/server", "src/main", "src/app", "index", "worker", "server", "app", "api/index"];
/// Frameworks whose apps have a `fetch` method.
const FETCH_FRAMEWORKS: [&str; 4] = ["hono", "itty-router", "elysia", "h3"];
/// Frameworks whose apps listen on a socket of their own.
const NODE_SERVERS: [&str; 9] =
    ["@adonisjs/core", "@hapi/hapi", "@nestjs/core", "express", "fastify", "koa", "polka", "restify", "socket.io"];

/// A package that builds a static site.
pub struct SiteBuilder {
    pub package: &'static str,
    /// The default output directory.
    pub output: &'static str,
    pub is_single_page: bool,
}

/// Those that are built on Vite precede it.
const SITE_BUILDERS: [SiteBuilder; 11] = [
    SiteBuilder { package: "astro", output: "dist", is_single_page: false },
    SiteBuilder { package: "@11ty/eleventy", output: "_site", is_single_page: false },
    SiteBuilder { package: "@docusaurus/core", output: "build", is_single_page: false },
    SiteBuilder { package: "@sveltejs/adapter-static", output: "build", is_single_page: false },
    SiteBuilder { package: "gatsby", output: "public", is_single_page: false },
    SiteBuilder { package: "@vue/cli-service", output: "dist", is_single_page: true },
    SiteBuilder { package: "react-scripts", output: "build", is_single_page: true },
    SiteBuilder { package: "parcel", output: "dist", is_single_page: true },
    SiteBuilder { package: "@rsbuild/core", output: "dist", is_single_page: true },
    SiteBuilder { package: "vite-plus", output: "dist", is_single_page: true },
    SiteBuilder { package: "vite", output: "dist", is_single_page: true },
];

/// Returns whether a `package.json` has the dependency `name`.
pub fn depends_on(package: &Value, name: &str) -> bool {
    ["dependencies", "devDependencies"].iter().any(|table| package[*table].get(name).is_some())
}

/// Returns the framework of a package that is a server for Node.js.
pub fn node_server(package: &Value) -> Option<&'static str> {
    NODE_SERVERS.into_iter().find(|name| package["dependencies"].get(name).is_some())
}

/// Replaces each `npm run NAME` with its script. An image has no other package manager, and npm does not pass on signals.
pub fn expand_scripts(line: &str, package: &Value) -> String {
    expand_scripts_to_depth(line, package, SCRIPT_DEPTH_MAX)
}

fn expand_scripts_to_depth(line: &str, package: &Value, depth: usize) -> String {
    let call = Regex::new(SCRIPT_CALL).expect("a valid pattern");
    let script = |name: &str| package["scripts"][name].as_str().filter(|_| depth > 0);

    let expand = |command: &str| {
        let name = call.captures(command.trim())?.get(1)?.as_str();
        let steps = script(&format!("pre{name}")).into_iter().chain([script(name)?]);
        Some(expand_scripts_to_depth(&Vec::from_iter(steps).join(" && "), package, depth - 1))
    };
    let commands = line.split(" && ").map(|command| expand(command).unwrap_or_else(|| command.to_owned()));
    Vec::from_iter(commands).join(" && ")
}

/// Returns whether `path` names a JavaScript or TypeScript file.
pub fn is_module(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension) || extension == "cjs")
}

/// Returns the site builder of a package, unless it only bundles a server or runs its tests.
pub fn site_builder(package: &Value) -> Option<&'static SiteBuilder> {
    let script = package["scripts"]["build"].as_str().unwrap_or_default();
    let is_server = ["@hono/vite-build", "@hono/vite-dev-server"].iter().any(|plugin| depends_on(package, plugin))
        || (has_fetch_framework(package) && !script.contains("build"));
    let is_used = |builder: &&SiteBuilder| depends_on(package, builder.package) || script.starts_with(builder.package);
    SITE_BUILDERS.iter().find(is_used).filter(|_| !is_server)
}

/// Returns the module that handles requests, relative to `dir`. With `includes_listeners`, that may be a service worker,
/// or a server which opens its own socket.
pub fn find_handler(dir: &Path, package: &Value, includes_listeners: bool) -> Option<String> {
    let scripts = ["dev", "start"].into_iter().filter_map(|script| package["scripts"][script].as_str());
    let declared = ["main", "module"].into_iter().filter_map(|key| package[key].as_str());
    let named = scripts.flat_map(str::split_whitespace).chain(declared).filter(|word| is_module(word));
    // A build's output is stale after an edit.
    let named = named.map(|path| path.trim_start_matches("./")).filter(|path| !path.starts_with("dist/"));
    let conventional = CONVENTIONAL_ENTRIES.iter().flat_map(|stem| EXTENSIONS.map(|suffix| format!("{stem}.{suffix}")));

    // `fetch` is a property or a method, since a script for browsers may call it.
    let mut patterns = vec![r"export default\s*\{(?s:.)*fetch\s*([:,}]|\([^)]*\)\s*[:{])"];
    patterns.extend(has_fetch_framework(package).then_some(r"export default|as default|serve\(|\.fire\("));
    patterns.extend(includes_listeners.then_some(r"\.listen\(|\.serve\(|addEventListener\(\s*.fetch"));
    let handler = Regex::new(&patterns.join("|")).expect("a valid pattern");

    let mut candidates = named.map(str::to_owned).chain(conventional);
    candidates.find(|path| fs_utils::text::read(&dir.join(path)).is_ok_and(|source| handler.is_match(&source)))
}

fn has_fetch_framework(package: &Value) -> bool {
    FETCH_FRAMEWORKS.iter().any(|name| depends_on(package, name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scripts_run_without_a_package_manager() {
        let scripts =
            json!({"prestart": "yarn migrate", "start": "node .", "migrate": "knex up", "loop": "npm run loop"});
        let expand = |line| expand_scripts(line, &json!({"scripts": scripts}));

        assert_eq!(expand("npm start"), "knex up && node .");
        assert_eq!(expand("npm run other && npm run loop"), "npm run other && npm run loop");
    }
}
