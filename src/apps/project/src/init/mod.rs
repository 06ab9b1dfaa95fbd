//! Derives a `coracle.toml` from an existing project. A build takes its defaults from the same sources.

mod linux;
pub(crate) mod python;
mod site;
mod target;
mod volumes;
pub(crate) mod wrangler;

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
};

use component_base::errors::printable;
use serde_json::json;
use spin_app::App;

use self::wrangler::{Wrangler, generated};
use crate::{
    Error, Reporter, Warning,
    detect::{
        Adapter, Language, Project, derive_name, javascript, linux::LinuxProject, read_package, read_spin_manifest,
    },
    file::{
        FILE_NAME,
        settings::{BuildTarget, Settings},
    },
    manifests::WorkloadOptions,
    migrations::Migrations,
    overrides::variable_env,
};

/// The default directories of wrangler and sqlx, Drizzle, and Prisma, and common alternatives.
const MIGRATION_DIRS: [&str; 5] = ["migrations", "drizzle/migrations", "drizzle", "prisma/migrations", "db/migrations"];
const HEALTH_PATHS: [&str; 2] = ["/healthz", "/health"];
const SOURCE_PATTERNS: [&str; 2] = ["*", "src/**/*"];
const SOURCE_EXTENSIONS: [&str; 4] = ["rs", "py", "js", "ts"];
/// The runtime answers this path without calling a component.
const SPIN_HEALTH_PATH: &str = "/.well-known/spin/health";

/// The keys that make an app in an adapter fast.
const ADAPTER_KEYS: &str = "
# An instance loads the app once, and then serves this many requests.
requests_per_instance = 10000
# The app gets no environment variables for the namespace's Services.
service_links = false
";

/// Writes the project file of the project in `directory`, and returns its text. Without a `target`, the project is built into Wasm
/// if it can run there.
///
/// # Errors
/// Fails if the file exists, or the project is of no known kind.
pub async fn create_file(
    directory: &Path,
    name: Option<String>,
    target: Option<BuildTarget>,
    reporter: &Reporter,
) -> Result<String, Error> {
    let path = directory.join(FILE_NAME);
    if path.exists() {
        return Err(Error::FileExists(path));
    }

    let dir = dunce::canonicalize(directory).map_err(Error::file(directory))?;
    let project = Project::detect(&dir, false).or_else(|error| only_binary(&dir).ok_or(error));
    let name = match (name, &project) {
        (Some(name), _) => name,
        (None, Ok(project)) => project.default_name()?,
        (None, Err(_)) => derive_name(dir.file_name().unwrap_or_default())?,
    };

    let comment = match target {
        Some(BuildTarget::Wasm) => None,
        Some(BuildTarget::Linux) => Some(String::new()),
        None => target::linux_reason(&dir, project.as_ref().ok(), &name, reporter).await?.map(|reason| {
            format!("# The app runs as a Linux container: {}.\n", printable(reason.lines().next().unwrap_or_default()))
        }),
    };
    let keys = match comment.zip(LinuxProject::detect(&dir)) {
        Some((comment, linux)) => {
            format!("\n{comment}target = \"linux\"\n{}", linux::describe(&linux, &name, reporter).await?)
        }
        None if target == Some(BuildTarget::Linux) => return Err(Error::UnknownLinuxProject),
        None => describe(&dir, project?, reporter)?,
    };

    let text = format!("name = {}\n{keys}", json!(name));
    match File::create_new(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(Error::FileExists(path)),
        file => file.and_then(|mut file| file.write_all(text.as_bytes())).map(|()| text).map_err(Error::file(&path)),
    }
}

/// Returns the settings that apply below `given`: those of a wrangler configuration, or of a known site builder. A project
/// file that says what to run has none.
///
/// # Errors
/// Fails if the project's own configuration is invalid, or builds a server that cannot run.
pub(crate) fn defaults(dir: &Path, given: &Settings, has_assets: bool) -> Result<Option<Settings>, Error> {
    let build = &given.build;
    let has_site = has_assets || given.assets.is_some();
    let is_explicit = given.image.is_some() || build.output.is_some() || build.entry.is_some();
    let is_linux = given.target == Some(BuildTarget::Linux) || given.linux_key().is_some();
    if is_explicit || is_linux || (has_site && build.command.is_some()) {
        return Ok(None);
    }

    let Ok(project) = Project::detect(dir, false) else { return Ok(None) };
    let text = match wrangler_of(dir, &project, has_site)? {
        Some(wrangler) if wrangler.main.is_some() || !has_site => wrangler.describe(dir),
        None if !has_site && is_front_end(dir, &project)? => site::describe(dir, &read_package(dir)?)?,
        _ => return Ok(None),
    };
    parse_derived(dir, &text).map(Some)
}

/// Parses the keys that were derived from the project in `dir`.
///
/// # Errors
/// Fails if the project's configuration has a value that a project file cannot have.
pub(crate) fn parse_derived(dir: &Path, text: &str) -> Result<Settings, Error> {
    toml::from_str(text)
        .map_err(|error| Error::DerivedSettings { dir: dir.to_owned(), reason: error.message().to_owned() })
}

/// Lists the parts of a project that its deployment leaves out.
///
/// # Errors
/// Fails if a Worker would give other results with `options` than at Cloudflare.
pub(crate) fn warnings(project: &Project, options: &WorkloadOptions) -> Result<Vec<String>, Error> {
    let (Project::Site(dir) | Project::Adapted { dir, adapter: Adapter::JavaScript, .. }) = project.innermost() else {
        return Ok(Vec::new());
    };

    let mut warnings = Vec::new();
    if let Ok(Some(wrangler)) = Wrangler::read(dir) {
        wrangler.check(dir, options)?;
        warnings = wrangler.warnings();
    }
    let handler = read_package(dir).ok().and_then(|package| javascript::find_handler(dir, &package, false));
    if let Some(handler) = handler.filter(|_| project.site().is_some()) {
        warnings.push(format!(
            "only the static files are deployed; to run {handler} too, set `build.entry` in {FILE_NAME}"
        ));
    }
    Ok(warnings)
}

/// Returns all keys but `name`. Strings are quoted as JSON, whose escapes are valid in TOML.
fn describe(dir: &Path, project: Project, reporter: &Reporter) -> Result<String, Error> {
    if let Some(wrangler) = wrangler_of(dir, &project, false)? {
        let skipped = wrangler.skipped(dir).into_iter().map(|part| printable(&part.problem));
        for warning in wrangler.warnings().into_iter().chain(skipped) {
            reporter.report(Warning::Unsupported(warning));
        }
        return Ok(if wrangler.main.is_some() { ADAPTER_KEYS } else { "" }.to_owned() + &wrangler.describe(dir));
    }
    if is_front_end(dir, &project)? {
        return site::describe(dir, &read_package(dir)?);
    }

    match project {
        Project::Site(_) => site::describe_plain(dir),
        Project::Spin(manifest) => Ok(spin_application(dir, &read_spin_manifest(&manifest)?, reporter)),
        // Without `health`, the adapter checks that the app loads. A route may be a client's, or below a prefix.
        Project::Adapted { adapter, entry, .. } => {
            let mut text = format!("{ADAPTER_KEYS}{}", data(dir, &[], reporter));
            let mut build = entry.map(|entry| format!("entry = {}\n", json!(entry))).unwrap_or_default();
            if adapter == Adapter::Python
                && let Some(command) = python::release_command(dir)
            {
                text += &release_key(&command);
                build.extend(python::exclude_key(dir));
            }
            Ok(if build.is_empty() { text } else { format!("{text}\n[build]\n{build}") })
        }
        project => {
            let mut text = health(health_routes(dir).next().unwrap_or("/")) + &data(dir, &[], reporter);
            if let Project::Binary(binary) = project {
                let output = binary.file_name().unwrap_or_default().to_string_lossy();
                text += &format!("\n[build]\noutput = {}\n", json!(output));
            }
            Ok(text)
        }
    }
}

/// Returns the wrangler configuration, if it has a Worker or a site and the project builds no component of its own.
fn wrangler_of(dir: &Path, project: &Project, has_site: bool) -> Result<Option<Wrangler>, Error> {
    let is_candidate = matches!(project, Project::Site(_) | Project::Adapted { adapter: Adapter::JavaScript, .. });
    if !is_candidate && !is_front_end(dir, project)? {
        return Ok(None);
    }

    let mut wrangler = Wrangler::read(dir)?;
    if generated::is_expected(dir) {
        return Ok(Some(wrangler.unwrap_or_default()));
    }
    if let (Some(wrangler), Project::Adapted { entry: Some(entry), .. }) = (&mut wrangler, project)
        && !wrangler.has_app()
        && !has_site
    {
        wrangler.set_detected_main(entry);
    }
    Ok(wrangler.filter(Wrangler::has_app))
}

/// Whether the project is a package that has no handler and builds no component.
fn is_front_end(dir: &Path, project: &Project) -> Result<bool, Error> {
    Ok(matches!(project, Project::Directory(_, Language::JavaScript)) && Project::detect(dir, true)?.site().is_some())
}

fn spin_application(dir: &Path, app: &App, reporter: &Reporter) -> String {
    let mut text = String::new();
    if app.serves_http() {
        let declared = |path: &&str| app.router.triggers().any(|(route, _)| route == Some(*path));
        let candidates = HEALTH_PATHS.into_iter().filter(declared).chain(health_routes(dir)).chain(["/"]);
        let mut routed = candidates.filter(|path| app.router.route(path).is_some());
        text += &health(routed.next().unwrap_or(SPIN_HEALTH_PATH));
    }

    let required = app.variables.iter().filter(|(_, variable)| variable.default.is_none());
    let (secrets, plain): (Vec<_>, Vec<_>) = required.partition(|(_, variable)| variable.secret);
    text += &data(dir, &Vec::from_iter(secrets.into_iter().map(|(name, _)| variable_env(name))), reporter);
    if !plain.is_empty() {
        text += "\n# spin.toml requires these.\n# [variables]\n";
        for (name, _) in plain {
            text += &format!("# {name} = \"\"\n");
        }
    }
    text
}

fn health(path: &str) -> String {
    format!("\n# A new version gets traffic only after it has answered a GET of this path.\nhealth = {}\n", json!(path))
}

/// Returns the keys for migrations and secrets. The app does not start without the `required` secrets.
fn data(dir: &Path, required: &[String], reporter: &Reporter) -> String {
    let mut text = String::new();
    let has_migrations =
        |name: &&str| files(&dir.join(name), "**/*.sql").next().is_some() && !is_other_dialect(&dir.join(name));
    if let Some(name) = MIGRATION_DIRS.into_iter().find(has_migrations) {
        match Migrations::read(&dir.join(name)) {
            Ok(_) => text += &format!("\nmigrations = {}\n", json!(name)),
            Err(error) => reporter.report(Warning::MigrationsSkipped(error)),
        }
    } else if dir.join("schema.sql").is_file() {
        text += "\n# If this file is for the app's SQLite database:\n# sqlite_schema = \"schema.sql\"\n";
    }
    if !required.is_empty() {
        text += &format!("\n# Set each with `coracle secret set`.\nsecrets = {}\n", json!(required));
    }
    text + &example_secrets(dir)
}

fn release_key(command: &str) -> String {
    format!("\n# Runs once for each version, before that gets traffic.\nrelease_command = {}\n", json!(command))
}

/// Returns a comment, since an example does not say which of its variables are secret or required.
fn example_secrets(dir: &Path) -> String {
    let mut text = String::new();
    let examples = fs_utils::env_file::read(&dir.join(".env.example")).unwrap_or_default();
    let names = Vec::from_iter(examples.into_iter().map(|(name, _)| name));
    if !names.is_empty() {
        text += "\n# From .env.example. List those without which a deployment must stop.\n";
        text += &format!("# secrets = {}\n", json!(names));
    }
    text
}

/// Whether Prisma or Drizzle has recorded that the migrations in `dir` are for another database than SQLite.
fn is_other_dialect(dir: &Path) -> bool {
    let records = ["migration_lock.toml", "meta/_journal.json"].map(|file| fs_utils::text::read(&dir.join(file)));
    records.iter().flatten().any(|text| text.contains("\"postgresql\"") || text.contains("\"mysql\""))
}

/// Returns the conventional health paths that the sources contain as string literals.
fn health_routes(dir: &Path) -> impl Iterator<Item = &'static str> + use<> {
    let is_source =
        |path: &PathBuf| SOURCE_EXTENSIONS.iter().any(|known| path.extension().is_some_and(|it| it == *known));
    let paths = SOURCE_PATTERNS.into_iter().flat_map(|pattern| files(dir, pattern)).filter(is_source);
    let sources = Vec::from_iter(paths.filter_map(|path| fs_utils::text::read(&path).ok()));

    HEALTH_PATHS.into_iter().filter(move |path| {
        let literals = [format!("\"{path}\""), format!("'{path}'")];
        sources.iter().any(|source| literals.iter().any(|literal| source.contains(literal.as_str())))
    })
}

fn only_binary(dir: &Path) -> Option<Project> {
    match Vec::from_iter(files(dir, "*.wasm")).as_slice() {
        [binary] => Some(Project::Binary(binary.clone())),
        _ => None,
    }
}

/// Returns the paths below `dir` that match a glob.
pub(crate) fn files(dir: &Path, pattern: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let pattern = format!("{}/{pattern}", glob::Pattern::escape(&dir.to_string_lossy()));
    glob::glob(&pattern).into_iter().flatten().flatten()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::file::{ProjectFile, settings::Binding};

    fn run(dir: &Path, target: Option<BuildTarget>) -> Result<(), Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(create_file(dir, None, target, &Reporter::new(drop))).map(drop)
    }

    fn init(files: &[(&str, &str)]) -> Result<Settings, Error> {
        init_for(Some(BuildTarget::Wasm), files)
    }

    fn init_for(target: Option<BuildTarget>, files: &[(&str, &str)]) -> Result<Settings, Error> {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("My [Shop]");
        for (file, content) in files {
            fs::create_dir_all(dir.join(file).parent().unwrap()).unwrap();
            fs::write(dir.join(file), content).unwrap();
        }

        run(&dir, target)?;
        let file = ProjectFile::read(&dir.join(FILE_NAME), None).unwrap();
        assert_eq!(file.name.as_deref(), Some("my-shop"));
        Ok(file.settings)
    }

    #[test]
    fn existing_file_is_not_overwritten() {
        let error = init(&[("Cargo.toml", ""), (FILE_NAME, "")]).unwrap_err();
        assert!(error.to_string().contains("already exists"), "{error}");
    }

    #[test]
    fn release_command_is_that_of_the_migration_tool() {
        let command = |files: &[(&str, &str)]| {
            let settings = init(&[files, &[("requirements.txt", "")]].concat()).unwrap();
            settings.release_command.map(|command| command.0).unwrap_or_default()
        };
        let django =
            |settings| command(&[("src/manage.py", "DJANGO_SETTINGS_MODULE"), ("src/shop/settings.py", settings)]);

        assert_eq!(django("DATABASES = {\n    'default': {}\n}"), "python src/manage.py migrate");
        assert_eq!(django("DATABASES = {\n}\n# DATABASES = {1}"), "");
        assert_eq!(command(&[("migrations/env.py", "from flask import current_app")]), "flask db upgrade");
        assert_eq!(command(&[("alembic.ini", ""), ("migrations/env.py", "")]), "alembic upgrade head");
        assert_eq!(command(&[("manage.py", "from flask_script import Manager")]), "");
    }

    #[test]
    fn tokio_server_gets_the_linux_target_with_its_port_and_volumes() {
        let manifest = ("Cargo.toml", "dependencies.tokio.features = ['full']");
        let source = ("src/main.rs", "TcpListener::bind(\"0.0.0.0:3000\")");
        let dockerfile = ("Dockerfile", "FROM rust\nWORKDIR /srv\nVOLUME /data /srv/data /srv/files");
        let settings = init_for(None, &[manifest, source, dockerfile]).unwrap();

        assert_eq!(settings.target, Some(BuildTarget::Linux));
        assert_eq!([settings.port, settings.replicas].map(|value| value.unwrap().get()), [3000, 1]);
        let volumes = settings.volumes.iter().map(|(name, volume)| format!("{} {}", name.0, volume.path.0));
        assert_eq!(Vec::from_iter(volumes), ["data /app/data", "data-3 /data", "files-2 /app/files"]);
    }

    #[test]
    fn server_beside_an_index_page_is_not_published_as_a_site() {
        let page = ("index.html", "");
        assert!(init_for(None, &[page]).unwrap().assets.is_some());

        let error = init_for(None, &[page, ("server/serve.go", "package main")]).unwrap_err();
        assert!(error.to_string().contains("serve.go"), "{error}");
    }

    #[test]
    fn project_of_another_language_uses_its_dockerfile() {
        let settings = init_for(None, &[("Dockerfile", "FROM ruby\nEXPOSE 4567/tcp\n")]).unwrap();

        assert_eq!(settings.build.dockerfile.unwrap().0, "Dockerfile");
        assert_eq!(settings.port.unwrap().get(), 4567);
    }

    #[test]
    fn health_path_is_a_route_of_the_sources() {
        let health = |source| init(&[("Cargo.toml", ""), ("src/api/mod.rs", source)]).unwrap().health.unwrap().0;
        assert_eq!(health(r#"route("/health", get(ok))"#), "/health");
        assert_eq!(health(r#"route("/healthy-food", get(list))"#), "/");
    }

    #[test]
    fn static_site_is_checked_at_its_root() {
        assert_eq!(init(&[("index.html", "")]).unwrap().health.unwrap().0, "/");
    }

    #[test]
    fn binary_keeps_the_name_that_run_gives_it() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cart_api.wasm"), "").unwrap();
        run(dir.path(), None).unwrap();

        let file = ProjectFile::read(&dir.path().join(FILE_NAME), None).unwrap();
        assert_eq!(file.name.as_deref(), Some("cart-api"));
        assert_eq!(file.settings.build.output.unwrap().0, "cart_api.wasm");
    }

    #[test]
    fn vite_project_is_a_single_page_app() {
        let package = r#"{"scripts": {"build": "tsc && vite build"}, "devDependencies": {"vite": "7"}}"#;
        let settings = init(&[("package.json", package), ("index.html", "")]).unwrap();

        assert_eq!(settings.build.command.as_deref(), Some("npm run build"));
        let assets = settings.assets.unwrap();
        assert_eq!(assets.directory.0, "dist");
        assert_eq!(assets.fallback.unwrap().0, "index.html");
    }

    #[test]
    fn vite_configuration_selects_the_output_and_loses_its_base_path() {
        let package = ("package.json", r#"{"scripts": {"build": "vite build"}, "devDependencies": {"vite": "7"}}"#);
        let config =
            "export default { base: '/shop/', root: 'web',\n // outDir: 'old'\n build: { outDir: '../site' } }";
        let settings = init(&[package, ("vite.config.ts", config)]).unwrap();

        assert_eq!(settings.build.command.as_deref(), Some("npm run build -- --base=/"));
        assert_eq!(settings.assets.unwrap().directory.0, "web/../site");
    }

    #[test]
    fn server_rendering_framework_is_rejected() {
        let package = r#"{"scripts": {"build": "vite build"}, "devDependencies": {"vite": "7", "@sveltejs/kit": "2"}}"#;
        let error = init(&[("package.json", package)]).unwrap_err().to_string();
        assert!(error.contains("@sveltejs/kit builds a server") && error.contains("Linux container"), "{error}");
    }

    #[test]
    fn wrangler_configuration_is_translated() {
        let config = r#"{
            // A comment.
            "main": "src/worker.ts",
            "vars": {"MODE": "live", "LIMITS": {"max": [1, 2.5], "a b": true}},
            "d1_databases": [{"binding": "ORDERS", "migrations_dir": "sql"}, {"binding": "LOG"}],
            "kv_namespaces": [{"binding": "CACHE"}],
            "assets": {"directory": "./public", "binding": "FILES", "not_found_handling": "single-page-application"},
            "triggers": {"crons": ["0 3 * * 2-6"]},
        }"#;
        let files = [("wrangler.jsonc", config), ("sql/0001_a.sql", "SELECT 1;"), ("public/index.html", "")];
        let settings = init(&files).unwrap();

        assert_eq!(settings.build.entry.unwrap().0, "src/worker.ts");
        assert_eq!(Vec::from_iter(settings.env.values().map(|value| value.0.as_str())), ["live"]);
        let expected = [
            ("CACHE", Binding::KeyValue("default".to_owned())),
            ("FILES", Binding::Assets(true)),
            ("LIMITS", Binding::Json(json!({"max": [1, 2.5], "a b": true}))),
            ("LOG", Binding::Sqlite("log".to_owned())),
            ("ORDERS", Binding::Sqlite("default".to_owned())),
        ];
        assert_eq!(settings.bindings, expected.map(|(name, binding)| (name.to_owned(), binding)).into());
        assert_eq!(settings.migrations.unwrap().0, "sql");
        assert_eq!(settings.assets.unwrap().fallback.unwrap().0, "index.html");
        assert_eq!(json!(settings.triggers.unwrap()[0].0)["cron_expression"], "0 3 * * 1-5");
    }

    #[test]
    fn configuration_of_wrangler_1_gets_the_detected_entry() {
        let config = "type = 'webpack'\nbuild.command = 'webpack'\nkv_namespaces = [{ binding = 'LINKS' }]";
        let settings = init(&[("wrangler.toml", config), ("index.js", "addEventListener('fetch', handle)")]).unwrap();

        assert_eq!(settings.build.entry.unwrap().0, "index.js");
        assert_eq!(settings.build.command, None);
        assert!(settings.bindings.contains_key("LINKS"));
    }

    #[test]
    fn wrangler_configuration_applies_until_the_project_file_has_an_entry() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("wrangler.toml"), "main = 'a.js'\nvars = { A = 'wrangler', B = 'wrangler' }")
            .unwrap();
        let env = |text: &str| {
            fs::write(dir.path().join(FILE_NAME), text).unwrap();
            let settings = ProjectFile::read(&dir.path().join(FILE_NAME), None).unwrap().settings;
            Vec::from_iter(settings.env.into_values().map(|value| value.0))
        };

        assert_eq!(env("env.B = 'file'"), ["wrangler", "file"]);
        assert_eq!(env("env.B = 'file'\nbuild.entry = 'a.js'"), ["file"]);
    }

    #[test]
    fn wrangler_site_gets_no_settings_of_a_handler() {
        let config = "pages_build_output_dir = '.'\nd1_databases = [{ binding = 'DB' }]\nsecrets.required = ['A']";
        let settings = init(&[("wrangler.toml", config), ("index.html", ""), ("migrations/1_a.sql", "")]).unwrap();

        assert_eq!(settings.assets.unwrap().directory.0, ".");
        assert!(settings.migrations.is_none() && settings.secrets.is_none());
    }

    #[test]
    fn migration_directories_are_recognised() {
        for (file, expected) in [
            ("migrations/0001_create.sql", "migrations"),
            ("drizzle/0000_create.sql", "drizzle"),
            ("prisma/migrations/20250101000000_create/migration.sql", "prisma/migrations"),
        ] {
            let settings = init(&[("Cargo.toml", ""), (file, "CREATE TABLE a (b);")]).unwrap();
            assert_eq!(settings.migrations.unwrap().0, expected);
        }
        assert!(init(&[("Cargo.toml", ""), ("migrations/0001_initial.py", "")]).unwrap().migrations.is_none());

        let lock = ("prisma/migrations/migration_lock.toml", "provider = \"postgresql\"");
        let postgres = [("Cargo.toml", ""), ("prisma/migrations/1_a/migration.sql", "SELECT 1;"), lock];
        assert!(init(&postgres).unwrap().migrations.is_none());
    }

    #[test]
    fn spin_application_gets_a_routed_health_path_and_its_required_secrets() {
        let manifest = r#"
            spin_manifest_version = 2
            application = { name = "shop" }
            variables = { token = { required = true, secret = true }, region = { required = true } }
            trigger.http = [{ route = "/api/...", component = "api" }]
            component.api = { source = "api.wasm" }
        "#;
        let settings = init(&[("spin.toml", manifest), (".env.example", "OPTIONAL=\n")]).unwrap();

        assert_eq!(settings.health.unwrap().0, SPIN_HEALTH_PATH);
        assert_eq!(Vec::from_iter(settings.secrets.unwrap().into_iter().map(|name| name.0)), ["SPIN_VARIABLE_TOKEN"]);
    }
}
