//! Property: whatever a project's layout, ignore files and target, no ignored file and no credential is in a layer or served,
//! and every other file is.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    process::Command,
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::Value;

use super::{
    Project,
    image::{Layout, build_output},
};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{expect_exit, projects::path_with_go},
    http,
};

const LAYOUTS: u64 = 12;
const DIRS: [&str; 6] = ["", "data/", "data/old/", "web/", ".config/", ".well-known/"];
const NAMES: [&str; 7] = ["a.txt", "b.sql", "c.log", "kubeconfig", ".hidden", ".env", "prod.env"];
const PLAIN: &str = "plain";
const KEY: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\n";
const KUBECONFIG: &str = "apiVersion: v1\nclusters: []\nusers:\n- user:\n    token: abc\n";
const GIT_PATTERNS: [&str; 8] = ["*.sql", "/a.txt", "data/", "old", "!b.sql", "web/*", "**/*.log", ".hidden"];
/// Each line of a `.dockerignore`, with the paths that it matches.
type DockerPattern = (&'static str, fn(&str) -> bool);
const DOCKER_PATTERNS: [DockerPattern; 5] = [
    ("*.sql", |path| path == "b.sql"),
    ("**/*.log", |path| path.ends_with(".log")),
    ("./data/", |path| path.starts_with("data/")),
    ("!data/old", |path| path.starts_with("data/old/")),
    ("*/a.txt", |path| path.ends_with("/a.txt") && path.matches('/').count() == 1),
];
/// The build writes it into an ignored directory, and leaves it alone once it exists.
const OUTPUT: &str = "generated/page.txt";
const BUILD: &str = "mkdir -p generated; test -e generated/page.txt || printf plain > generated/page.txt";
const LINUX: &str = "target = 'linux'\nbuild.architectures = ['amd64']";
const GO_SERVER: &str = "package main\n\nimport \"net/http\"\n\nfunc main() { http.ListenAndServe(\":8080\", nil) }\n";

/// A container engine that reads no ignore file. It copies its context to `/app`, and `$EXTRA_FILES` to `/`.
const ENGINE: &str = r#"#!/bin/sh
set -e
state=$(dirname "$0")
case $1 in
build)
    rm -rf "$state/root"; mkdir "$state/root"; cp -a . "$state/root/app"
    [ -z "$EXTRA_FILES" ] || cp -a "$EXTRA_FILES/." "$state/root"
    (cd "$state/root"; tar -cf ../layer.tar *)
    printf '{"os": "linux", "architecture": "amd64", "config": {"User": "1"},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%.64s"]}}' "$(sha256sum <"$state/layer.tar")" >"$state/config.json"
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$4\"], \"Layers\": [\"layer.tar\"]}]" >"$state/manifest.json"
    ;;
save) tar -cf image.tar -C "$state" manifest.json config.json layer.tar ;;
esac
"#;

/// A random project.
struct Case {
    project: Project,
    /// Each generated file, and whether an app gets it.
    files: BTreeMap<String, bool>,
}

impl Case {
    /// `fixed` has the files that select the target, and `settings` the start of the project file.
    fn new(seed: u64, settings: &str, fixed: &[(&str, &str)]) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let project = Project::new(fixed);
        let mut contents = BTreeMap::from([("generated/dump.sql".to_owned(), PLAIN)]);
        for _ in 0..24 {
            let path = [DIRS.choose(&mut random), NAMES.choose(&mut random)].into_iter().flatten().copied().collect();
            contents.insert(path, *[PLAIN, PLAIN, PLAIN, PLAIN, KEY, KUBECONFIG].choose(&mut random).expect("content"));
        }
        for (path, content) in &contents {
            project.write(path, content);
        }

        for file in [".gitignore", "data/.gitignore"] {
            let patterns = Vec::from_iter(GIT_PATTERNS.sample(&mut random, 2).copied());
            project.write(file, &format!("{}\ngenerated/", patterns.join("\r\n")));
        }
        let docker = random.random_bool(0.5).then(|| Vec::from_iter(DOCKER_PATTERNS.sample(&mut random, 3)));
        if let Some(patterns) = &docker {
            let lines = Vec::from_iter(patterns.iter().map(|(line, _)| *line));
            project.write(".dockerignore", &format!("{}\ngenerated", lines.join("\n")));
        }
        let included = if random.random_bool(0.3) { "data" } else { "nothing" };
        project.write(
            "coracle.toml",
            &format!("{settings}\nbuild.command = '{BUILD}'\nbuild.include = ['{included}']\nbuild.skip = ['.env']"),
        );

        // Git is the oracle for its own files.
        git(&project, &["init", "--quiet"]);
        let unignored = git(&project, &["ls-files", "--others", "--exclude-standard"]);
        let is_committed = random.random_bool(0.5);
        if is_committed {
            git(&project, &["add", "."]);
        } else {
            fs::remove_dir_all(project.dir().join(".git")).expect("remove the repository");
        }

        let is_shipped = |path: &str| {
            let is_git_ignored = !unignored.lines().any(|line| line == path);
            let is_ignored = docker.as_ref().map_or(is_git_ignored, |patterns| {
                let last = patterns.iter().rfind(|(_, matches)| matches(path));
                path.starts_with("generated/") || last.is_some_and(|(line, _)| !line.starts_with('!'))
            });
            let is_untracked = is_committed && is_git_ignored && is_hidden(path);
            !path.ends_with(".env") && (path.starts_with(included) || !(is_ignored || is_untracked))
        };
        let files = contents.iter().map(|(path, content)| (path.clone(), *content == PLAIN && is_shipped(path)));
        let files = files.chain([(OUTPUT.to_owned(), true)]).collect();
        Self { project, files }
    }

    fn expected(&self) -> BTreeSet<&str> {
        self.files.iter().filter(|(_, is_shipped)| **is_shipped).map(|(path, _)| path.as_str()).collect()
    }

    fn actual(&self, is_present: impl Fn(&str) -> bool) -> BTreeSet<&str> {
        self.files.keys().map(String::as_str).filter(|path| is_present(path)).collect()
    }

    /// Checks the Linux image that `command` builds.
    fn check_image(&self, seed: u64, command: &mut Command) {
        let image = Layout(build_output(command)).files("amd64");
        let has = |path: &str| image.get(&format!("app/{path}")).is_some_and(|content| !content.is_empty());
        assert_eq!(self.actual(has), self.expected(), "seed {seed}");
        assert!(!has(".git/HEAD"), "seed {seed}");
    }
}

fn is_hidden(path: &str) -> bool {
    path.split('/').any(|name| name.starts_with('.') && name != ".well-known")
}

fn git(project: &Project, arguments: &[&str]) -> String {
    expect_exit(0, Command::new("git").args(arguments).current_dir(project.dir())).0
}

/// Returns a `--dry-run` whose Docker is [`ENGINE`].
fn dry_run_with_engine(project: &Project) -> Command {
    let dir = project.root.path().join("bin");
    fs::create_dir_all(&dir).expect("create directory");
    fs::write(dir.join("docker"), ENGINE).expect("write file");
    fs::set_permissions(dir.join("docker"), Permissions::from_mode(0o755)).expect("set permissions");

    let mut command = project.coracle(&["deploy", "--dry-run"]);
    let path = path_with_go();
    command.env("PATH", env::join_paths([dir].into_iter().chain(env::split_paths(&path))).expect("a valid PATH"));
    command
}

#[test]
fn site_serves_exactly_the_shipped_files_that_are_not_hidden() {
    let cluster = Cluster::up();
    for seed in 0..LAYOUTS {
        let settings = format!("name = 'site-{seed}'\nassets.directory = '.'");
        let case = Case::new(seed, &settings, &[("index.html", "home")]);
        let address = case.project.deploy(&cluster);

        let is_served = |path: &str| http::get(address, &format!("/{path}")).expect("a response").code == 200;
        let expected = BTreeSet::from_iter(case.expected().into_iter().filter(|path| !is_hidden(path)));
        assert_eq!(case.actual(is_served), expected, "seed {seed}");

        let (list, _) = expect_exit(0, &mut case.project.coracle(&["deploy", "--list-files"]));
        let is_listed =
            |path: &str| list.lines().any(|line| line.split_whitespace().eq(["public", &format!("/{path}")]));
        assert_eq!(case.actual(is_listed), expected, "seed {seed}");
    }
}

#[test]
fn wasm_image_has_exactly_the_shipped_files() {
    for seed in LAYOUTS..2 * LAYOUTS {
        let case = Case::new(seed, "", &[("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", GO_SERVER)]);
        let contents = fs::read(build_output(&mut case.project.coracle(&["deploy", "--dry-run"]))).expect("read file");
        let contents: Value = serde_json::from_slice(&contents).expect("valid JSON");

        let layers = contents["layers"].as_array().expect("layers");
        let has = |path: &str| layers.iter().any(|layer| layer.get(format!("app/{path}")).is_some());
        assert_eq!(case.actual(has), case.expected(), "seed {seed}");
    }
}

#[test]
fn linux_image_has_exactly_the_shipped_files() {
    for seed in 2 * LAYOUTS..3 * LAYOUTS {
        let files = [("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", "package main\n\nfunc main() {}\n")];
        let case = Case::new(seed, LINUX, &files);
        // The second build writes nothing.
        for _ in 0..2 {
            case.check_image(seed, &mut case.project.coracle(&["deploy", "--dry-run"]));
        }
    }
}

#[test]
fn image_of_a_dockerfile_has_exactly_the_shipped_files() {
    for seed in 3 * LAYOUTS..4 * LAYOUTS {
        let case = Case::new(seed, LINUX, &[("Dockerfile", "FROM scratch\nCOPY . /app")]);
        case.check_image(seed, &mut dry_run_with_engine(&case.project));
    }
}

#[test]
fn key_that_an_engine_adds_is_rejected_unless_a_package_has_it() {
    let project = Project::new(&[("Dockerfile", "FROM scratch"), ("coracle.toml", LINUX)]);
    let mut command = dry_run_with_engine(&project);
    command.env("EXTRA_FILES", project.root.path().join("extra"));

    project.write("../extra/usr/lib/python3/test/key.pem", KEY);
    expect_exit(0, &mut command);

    project.write("../extra/root/deploy-key", KEY);
    let (_, stderr) = expect_exit(1, &mut command);
    assert!(stderr.contains("/root/deploy-key: it has a private key"), "{stderr}");

    project.write("coracle.toml", &format!("{LINUX}\nbuild.include = ['/root/deploy-key']"));
    expect_exit(0, &mut command);
}

#[test]
fn credential_that_a_compiler_embeds_is_rejected() {
    let program = "package main\n\nimport _ \"embed\"\n\n//go:embed channel.key\nvar key string\n\nfunc main() { println(key) }\n";
    let files = [("go.mod", "module shop\n\ngo 1.22\n"), ("main.go", program), ("channel.key", KEY)];
    for settings in ["", LINUX] {
        let project = Project::new(&files);
        project.write("coracle.toml", settings);
        let (_, stderr) = expect_exit(1, &mut project.coracle(&["deploy", "--dry-run"]));
        assert!(stderr.contains("it has a private key"), "{stderr}");
    }
}

#[test]
fn spin_application_mounts_no_private_or_ignored_file() {
    let manifest = "spin_manifest_version = 2\napplication.name = 'shop'\ntrigger.http = [{ route = '/', component = 'a' }]\n\
                    component.a = { source = 'a.wasm', files = ['static', 'dist'] }";
    for (path, content) in [("static/.env", PLAIN), ("static/dump.sql", PLAIN), ("dist/key", KEY)] {
        let files = [("spin.toml", manifest), (".gitignore", "*.sql\n*.wasm\ndist"), ("static/a", ""), ("dist/b", "")];
        let project = Project::new(&files);
        fs::copy(guest("probe-http.wasm"), project.dir().join("a.wasm")).expect("copy guest");
        expect_exit(0, &mut project.coracle(&["deploy", "--dry-run"]));

        project.write(path, content);
        let (_, stderr) = expect_exit(1, &mut project.coracle(&["deploy", "--dry-run"]));
        assert!(stderr.contains(&format!("failed to package {path}: ")), "{stderr}");
    }
}
