//! Finds the SQLite files and upload directories that an app writes, as far as literals in its sources give them.

use std::path::{Component, Path};

use regex::Regex;

use super::source_lines::{Line, Sources};

const DATABASE: &str = r#"[/:"'`]((?:[A-Za-z0-9_-]+/)*[A-Za-z0-9_-]+\.(?:db|db3|sqlite|sqlite3))(?:[?"'`]|$)"#;
const UPLOADS: &str = r#"["'`](?:\.{1,2}/)*((?:[A-Za-z0-9_-]+/)*(?:uploads|media))/?["'`]"#;
/// Without one of these, such a literal is a route or a table.
const FILE_CONTEXT: &str = r"MEDIA_ROOT|(?i:folder|dir|dest|join\(|resolve\(|save|create\()";
/// The literals that precede the last one in a call such as `join(root, "data", "app.db")`.
const PARENTS: &str = r#"((?:["'][A-Za-z0-9_./-]+["']\s*[,/]\s*)+)["']$"#;
const DRIVERS: [&str; 4] = ["sqlite", "SQLite", "libsql", "bbolt"];

/// A file or directory with an app's data.
#[derive(Debug, PartialEq, Eq)]
pub struct DataPath {
    pub is_dir: bool,
    /// The paths that the literal may mean, relative to the project. The first is the most likely.
    pub candidates: Vec<String>,
    /// The `FILE:LINE` of the literal.
    pub location: String,
}

/// Returns one entry for each name of a file or directory.
pub fn find(sources: &Sources) -> Vec<DataPath> {
    let [database, uploads, file_context, parents] =
        [DATABASE, UPLOADS, FILE_CONTEXT, PARENTS].map(|pattern| Regex::new(pattern).expect("a valid pattern"));
    let has_driver = DRIVERS.iter().any(|name| sources.contains(name));

    let mut found: Vec<DataPath> = Vec::new();
    for line in sources.lines() {
        let file = database.captures(line.text).filter(|found| has_driver && &found[1] != "django.db");
        let is_dir = file.is_none();
        let literal = file.or_else(|| uploads.captures(line.text).filter(|_| file_context.is_match(line.text)));
        let Some(literal) = literal.and_then(|literal| literal.get(1)) else { continue };

        let before = &line.text[..literal.start()];
        let joined = parents
            .captures(before)
            .filter(|_| ["join(", "Join(", "resolve(", " / "].iter().any(|it| before.contains(it)));
        let names = joined.iter().flat_map(|joined| joined[1].split(['"', '\'']).skip(1).step_by(2));
        let path = Vec::from_iter(names.chain([literal.as_str()])).join("/");

        let name = Path::new(&path).file_name();
        if !found.iter().any(|known| Path::new(&known.candidates[0]).file_name() == name) {
            found.push(DataPath {
                is_dir,
                candidates: candidates(sources, &line, &path, is_dir),
                location: line.location(),
            });
        }
    }
    found
}

/// Lists the paths that `path` may be relative to. If the app has run on this host, one exists.
fn candidates(sources: &Sources, line: &Line<'_>, path: &str, is_dir: bool) -> Vec<String> {
    let source_dir = Path::new(line.file).parent().unwrap_or(Path::new(""));
    let is_anchored = line.file.ends_with(".prisma")
        || ["__dirname", "__file__", "import.meta", "BASE_DIR"].iter().any(|it| line.source.contains(it));

    // These libraries resolve a relative URL of a database in a directory of their own.
    let libraries = [("flask_sqlalchemy", "instance"), ("datasource ", "prisma")].into_iter();
    let url_roots = libraries.filter(|(name, _)| !is_dir && sources.contains(name)).map(|(_, dir)| Path::new(dir));

    let mut roots = Vec::new();
    roots.extend(source_dir.ancestors().find(|dir| sources.dir.join(dir).join("manage.py").exists()));
    roots.extend(url_roots.clone());
    roots.extend(source_dir.ancestors().filter(|_| is_anchored));
    roots.push(Path::new(""));

    let mut paths = Vec::new();
    for path in roots.into_iter().map(|root| normalize(&root.join(path))) {
        if !paths.contains(&path) {
            paths.push(path);
        }
    }

    let is_same = |known: &&String| Path::new(known).file_name() == Path::new(path).file_name();
    let existing = paths.iter().find(|path| sources.dir.join(path).exists());
    let Some(existing) = existing.or_else(|| sources.paths.iter().find(is_same)) else { return paths };

    // A secret can give the deployed app another URL than this host's.
    let others = url_roots.map(|root| normalize(&root.join(path))).filter(|other| other != existing);
    [existing.clone()].into_iter().chain(others).collect()
}

fn normalize(path: &Path) -> String {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(name.to_string_lossy()),
            Component::ParentDir => names.truncate(names.len().saturating_sub(1)),
            _ => {}
        }
    }
    names.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(files: &[(&str, &str)]) -> Vec<String> {
        find(&Sources::of(files).0).iter().map(|data| data.candidates.join(" ")).collect()
    }

    #[test]
    fn database_may_be_relative_to_the_project_the_source_or_the_framework() {
        assert_eq!(
            paths(&[("db/open.go", r#"sql.Open("sqlite3", "file:./data/shop.db?cache=shared")"#)]),
            ["data/shop.db"]
        );
        assert_eq!(
            paths(&[("app.py", "import flask_sqlalchemy\nURI = 'sqlite:///site.db'")]),
            ["instance/site.db site.db"]
        );
        assert_eq!(
            paths(&[("src/db.js", "new sqlite3.Database(path.join(__dirname, '..', 'var', 'a.sqlite'))")]),
            ["var/a.sqlite"]
        );

        let settings = "from django.db import x\n'NAME': BASE_DIR / 'db.sqlite3',\nMEDIA_ROOT = BASE_DIR / 'media'";
        let django = paths(&[("web/manage.py", ""), ("web/shop/settings.py", settings)]);
        assert_eq!(django, ["web/db.sqlite3 web/shop/db.sqlite3 db.sqlite3", "web/media web/shop/media media"]);
    }

    #[test]
    fn url_of_an_env_file_is_relative_to_the_directory_of_its_library() {
        let schema = ("prisma/schema.prisma", "datasource db {\n  provider = \"sqlite\"");
        assert_eq!(paths(&[schema, (".env", "DATABASE_URL=file:./dev.db")]), ["prisma/dev.db dev.db"]);

        let flask = ("app.py", "import flask_sqlalchemy, sqlite3\nURI = join(root, 'blog.db')");
        assert_eq!(paths(&[flask, ("blog.db", "")]), ["blog.db instance/blog.db"]);
    }

    #[test]
    fn file_that_exists_is_the_only_candidate() {
        assert_eq!(paths(&[("a.py", "sqlite3.connect(f'{ROOT}/site.db')"), ("var/site.db", "")]), ["var/site.db"]);
    }

    #[test]
    fn routes_modules_and_tests_are_no_data() {
        let source =
            "import sqlite3\npath('uploads/', views.list)\nENGINE = 'sessions.backends.db'\nmount('/uploads', dir)";
        assert_eq!(paths(&[("urls.py", source), ("tests/a.py", "connect('test.db')")]), [""; 0]);
        assert_eq!(paths(&[("a.js", "multer({ dest: 'public/uploads/' })")]), ["public/uploads"]);
    }
}
