//! Finds the data directories that a project declares in its Dockerfile and its Compose file.
//!
//! A volume hides the files of later images, so a directory that may hold code gets none. That loses no data: a deployment
//! stops while the app has written files outside its volumes.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use regex::Regex;
use yaml::Value;

use crate::detect::linux::{APP_DIR, DOCKERFILE, LinuxProject, Stack};

/// In Compose's order of preference.
const COMPOSE_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// Directories for dependencies, build outputs and temporary files.
const GENERATED_DIRS: [&str; 12] = [
    ".cache",
    ".next",
    ".venv",
    "build",
    "dist",
    "node_modules",
    "pkg",
    "static",
    "staticfiles",
    "target",
    "tmp",
    "venv",
];
/// A bind mount from these directories is a device, a socket or the host's configuration.
const SYSTEM_DIRS: [&str; 6] = ["/dev", "/etc", "/proc", "/run", "/sys", "/var/run"];
/// `${NAME:-DEFAULT}` or `${NAME-DEFAULT}`.
const VARIABLE_WITH_DEFAULT: &str = r"\$\{\w+:?-([^}]*)\}";

/// A stage of a Dockerfile.
#[derive(Clone, Default)]
struct Stage {
    working_dir: Option<String>,
    volumes: Vec<String>,
}

/// Returns the mount paths for the app `name`. `files` are those that the project ships.
pub fn find(project: &LinuxProject, name: &str, files: &[String]) -> BTreeSet<String> {
    let Stage { working_dir, volumes } = last_stage(&read(&project.dir.join(DOCKERFILE)));
    let working_dir = working_dir.as_deref().unwrap_or(APP_DIR).trim_end_matches('/');
    let has_own_image = matches!(project.stack, Stack::Dockerfile(_));

    let is_data = |path: &String| {
        path.starts_with('/')
            && !path.contains('$')
            && !path.split('/').any(|name| GENERATED_DIRS.contains(&name))
            && ![working_dir, APP_DIR].iter().any(|code| Path::new(code).starts_with(path))
    };
    let in_image = |path: String| match path.strip_prefix(&format!("{working_dir}/")) {
        Some(relative) if !has_own_image && !working_dir.is_empty() => format!("{APP_DIR}/{relative}"),
        _ => path,
    };

    let declared = volumes.into_iter().chain(compose_volumes(&project.dir, name, files));
    declared.map(|path| path.trim_end_matches('/').to_owned()).filter(is_data).map(in_image).collect()
}

fn last_stage(dockerfile: &str) -> Stage {
    let mut stages = BTreeMap::new();
    let mut stage = Stage::default();
    let mut stage_name = "";

    let text = dockerfile.replace("\\\r\n", " ").replace("\\\n", " ");
    for line in text.lines() {
        let Some((instruction, arguments)) = line.trim().split_once(char::is_whitespace) else { continue };
        let words = || shlex::split(arguments).unwrap_or_default();
        match instruction.to_ascii_uppercase().as_str() {
            "FROM" => {
                stages.insert(stage_name, stage);
                let mut words = arguments.split_whitespace().filter(|word| !word.starts_with("--"));
                stage = words.next().and_then(|base| stages.get(base)).cloned().unwrap_or_default();
                stage_name = words.nth(1).unwrap_or_default();
            }
            "WORKDIR" => {
                let dir = words().join(" ");
                let parent = stage.working_dir.as_deref().unwrap_or_default().trim_end_matches('/');
                stage.working_dir = Some(if dir.starts_with('/') { dir } else { format!("{parent}/{dir}") });
            }
            "VOLUME" => stage.volumes.extend(serde_json::from_str(arguments).unwrap_or_else(|_| words())),
            _ => {}
        }
    }
    stage
}

fn compose_volumes(dir: &Path, name: &str, files: &[String]) -> Vec<String> {
    let Some(file) = COMPOSE_FILES.iter().map(|file| dir.join(file)).find(|file| file.is_file()) else {
        return Vec::new();
    };
    let variable = Regex::new(VARIABLE_WITH_DEFAULT).expect("the pattern is valid");
    let text = variable.replace_all(&read(&file), "$1").replace("${PWD}", ".").replace("$PWD", ".");
    let parsed = yaml::from_str::<Value>(&text).and_then(|mut compose| compose.apply_merge().map(|()| compose));
    let compose = parsed.unwrap_or_default();

    let services = compose["services"].as_mapping().into_iter().flat_map(|services| services.values());
    let entries = services.filter(|service| is_app(service, name)).filter_map(|app| app["volumes"].as_sequence());
    let mounts = entries.flatten().filter_map(writable_mount);
    mounts.filter(|(source, _)| is_data_source(dir, source, files)).map(|(_, target)| target.to_owned()).collect()
}

/// Whether the service is built from the project's directory, or runs an image with the app's name.
fn is_app(service: &Value, name: &str) -> bool {
    let build = &service["build"];
    if build.is_null() {
        let image = service["image"].as_str().and_then(|image| image.rsplit('/').next()?.split([':', '@']).next());
        return image == Some(name);
    }
    build.as_str().or(build["context"].as_str()).is_none_or(|context| Path::new(context) == Path::new("."))
}

/// Returns the source and the target of an entry in the short or the long syntax.
fn writable_mount(entry: &Value) -> Option<(&str, &str)> {
    let Some(short) = entry.as_str() else {
        return entry["source"].as_str().zip(entry["target"].as_str()).filter(|_| entry["read_only"] != true);
    };

    let (source, rest) = short.split_once(':')?;
    let (target, options) = rest.split_once(':').unwrap_or((rest, ""));
    options.split(',').all(|option| option != "ro").then_some((source, target))
}

/// Whether `source` is a named volume, or a directory of the host from which the project ships nothing.
fn is_data_source(dir: &Path, source: &str, files: &[String]) -> bool {
    if !source.starts_with(['.', '/', '~', '$']) {
        return true;
    }

    let host = dir.join(source);
    let is_file = if host.exists() { !host.is_dir() } else { host.extension().is_some() || source.ends_with(".env") };
    let is_placeholder = |file: &String| file.ends_with("keep") || file.ends_with(".gitignore");
    let is_shipped = files.iter().any(|file| !is_placeholder(file) && dir.join(file).starts_with(&host));
    let is_system = SYSTEM_DIRS.iter().any(|system| Path::new(source).starts_with(system));
    !is_file && !is_shipped && !is_system && !host.ends_with("..")
}

fn read(path: &Path) -> String {
    fs_utils::text::read(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::detect::Sources;

    fn volumes(files: &[(&str, &str)]) -> Vec<String> {
        let (_, dir) = Sources::of(files);
        let paths = Vec::from_iter(files.iter().map(|(path, _)| (*path).to_owned()));
        find(&LinuxProject::detect(dir.path()).unwrap(), "shop", &paths).into_iter().collect()
    }

    #[test]
    fn last_stage_of_the_dockerfile_declares_volumes() {
        let dockerfile = "FROM ruby AS base\nVOLUME /data/ \\\n  /srv/shop/uploads\nWORKDIR /srv\n\
                          FROM base AS tests\nVOLUME /reports\n\
                          FROM --platform=linux/amd64 base\nworkdir shop\nVOLUME [\"/my files\", \"/srv\", \"/$HOME\"]\n";

        assert_eq!(volumes(&[(DOCKERFILE, dockerfile)]), ["/data", "/my files", "/srv/shop/uploads"]);
        assert_eq!(
            volumes(&[(DOCKERFILE, dockerfile), ("package.json", "{}")]),
            ["/app/uploads", "/data", "/my files"]
        );
    }

    #[test]
    fn only_data_of_the_apps_compose_service_gets_a_volume() {
        let compose = r#"
x-app: &app
  build: {dockerfile: Dockerfile}
services:
  web:
    <<: *app
    volumes:
      - state:/var/lib/shop
      - "${UPLOADS:-./uploads}:/code/uploads:rw,z"
      - {type: bind, source: /srv/exports, target: /exports}
      - .:/code
      - ..:/workspace
      - ./views:/code/views
      - /code/anonymous
      - modules:/code/node_modules
      - ./absent.conf:/etc/shop.conf
      - ./Caddyfile:/etc/Caddyfile
      - /var/run/docker.sock:/var/run/docker.sock
      - ./music:/music:ro
      - {type: volume, source: fonts, target: /fonts, read_only: true}
      - {type: tmpfs, target: /scratch}
  proxy: {build: ./proxy, volumes: ["certificates:/certificates"]}
  db: {image: "postgres:17", volumes: ["db:/var/lib/postgresql/data"]}
"#;
        let files = [
            ("docker-compose.yml", compose),
            (DOCKERFILE, "FROM node\nWORKDIR /code"),
            ("package.json", "{}"),
            ("Caddyfile", ""),
            ("uploads/.gitkeep", ""),
            ("views/index.html", ""),
        ];
        assert_eq!(volumes(&files), ["/app/uploads", "/exports", "/var/lib/shop"]);
    }

    #[test]
    fn compose_service_may_run_the_published_image() {
        let compose = "services: {app: {image: 'ghcr.io/example/shop:2', volumes: ['./data:/app/data']}}";
        assert_eq!(volumes(&[("compose.yaml", compose), ("package.json", "{}")]), ["/app/data"]);
    }
}
