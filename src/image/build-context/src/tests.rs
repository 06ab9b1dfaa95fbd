//! Tests the rules against real directories, and `.gitignore` against Git.

use std::{fs, os::unix::fs::symlink, process::Command};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use tempfile::TempDir;

use super::*;

const BODY: &str = "MC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

struct Project {
    filter: Filter,
    _dir: TempDir,
}

impl Project {
    /// `paths` are separated by spaces.
    fn new(paths: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let filter = Filter::new(dir.path());
        let project = Self { filter, _dir: dir };
        for path in paths.split_whitespace() {
            project.write(path, "");
        }
        project
    }

    fn path(&self, path: &str) -> PathBuf {
        self.filter.project.join(path)
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    fn git(&self, arguments: &str) -> String {
        let output = Command::new("git").args(arguments.split(' ')).current_dir(self.path("")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn include(&mut self, patterns: &[&str]) {
        self.filter.include = patterns.iter().map(|pattern| Pattern::new(pattern).unwrap()).collect();
    }

    fn list(&self, dir: &str) -> Result<Listing, Error> {
        let mut listing = self.filter.walk(&self.path(dir), Symlinks::Follow, |_| Ok::<_, Error>(true))?;
        self.filter.screen(&mut listing)?;
        Ok(listing)
    }

    /// Returns the shipped paths below `dir`, without the ignore files.
    fn shipped(&self, dir: &str) -> String {
        let paths = self.list(dir).unwrap().files.into_keys();
        Vec::from_iter(paths.filter(|path| !path.ends_with("ignore"))).join(" ")
    }
}

fn pem(label: &str) -> String {
    format!("-----BEGIN {label}-----\n{BODY}\n-----END {label}-----\n")
}

fn jwt(subject: &str) -> String {
    let parts = [r#"{"alg":"ES256"}"#, &format!(r#"{{"sub":"{subject}"}}"#), BODY];
    parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".")
}

#[test]
fn gitignore_selects_the_same_files_as_git() {
    let project = Project::new("a.sql keep.sql db/b.sql db/c.txt logs/keep.sql top src/top {x}/a x/a local Up.SQL");
    project.git("init -q");
    project.write(".gitignore", "\u{feff}*.sql\r\n!keep.sql\r\nlogs/\n/top\n{x}\nbroken\\\n");
    project.write("db/.gitignore", "!b.sql\n*.txt");
    project.write(".git/info/exclude", "local");

    let by_git = project.git("ls-files --others --exclude-standard");
    assert_eq!(Vec::from_iter(project.list("").unwrap().files.into_keys()), Vec::from_iter(by_git.lines()));
    assert_eq!(project.shipped(""), "Up.SQL db/b.sql keep.sql src/top x/a");
}

#[test]
fn tracked_file_is_shipped_although_gitignore_lists_it() {
    let project = Project::new("static/lib/chart.js static/lib/local.js");
    project.write(".gitignore", "lib/");
    project.git("init -q");
    project.git("add --force static/lib/chart.js");
    assert_eq!(project.shipped(""), "static/lib/chart.js");
}

#[test]
fn dockerignore_replaces_gitignore_and_has_the_syntax_of_docker() {
    let project = Project::new("a.sql db/b.sql docs/a docs/keep/b c.log x/y/c.log settings/dev.py local");
    project.write(".gitignore", "local");
    project.write(".dockerignore", "# *\n *.sql \n./docs/\n! docs/keep\n**.log\n/settings/dev.py\n.\n");
    assert_eq!(project.shipped(""), "db/b.sql docs/keep/b local");

    project.write(".dockerignore", "[a-");
    assert!(matches!(project.list(""), Err(Error::IgnoreFile { .. })));
}

#[test]
fn directory_that_is_ignored_as_a_whole_is_an_output() {
    for (file, rules) in [(".gitignore", "dist\n*.js"), (".gitignore", "/dist/*"), (".dockerignore", "dist")] {
        let project = Project::new("dist/app.js public/index.html public/dump.sql");
        project.write(file, format!("{rules}\n**/*.sql"));
        assert_eq!([project.shipped("dist"), project.shipped("public")], ["app.js", "index.html"], "{rules}");
    }
}

#[test]
fn project_in_an_ignored_directory_keeps_its_own_rules() {
    let mut project = Project::new("shop/public/index.html shop/public/dump.sql");
    project.git("init -q");
    project.write(".gitignore", "*");
    project.write("shop/.gitignore", "*.sql");
    project.filter.project = project.path("shop");
    assert_eq!(project.shipped("public"), "index.html");
}

#[test]
fn output_directory_counts_only_if_it_is_ignored_as_a_whole() {
    let mut project = Project::new("dist/app.js dist/app.log build/a build/secret.log");
    project.write(".gitignore", "dist/*\n*.log");
    project.filter.output_dirs = ["build", "dist"].map(|dir| project.path(dir)).into();
    assert_eq!(project.shipped(""), "build/a dist/app.js dist/app.log");
}

#[test]
fn exclusions_of_the_repository_apply_in_its_worktrees() {
    let mut project = Project::new("a");
    for command in ["init -q", "add a", "-c user.name=a -c user.email=a@b.test commit -qm a", "worktree add -q tree"] {
        project.git(command);
    }
    project.write(".git/info/exclude", "local");
    project.write("tree/local", "");
    project.filter.project = project.path("tree");
    assert_eq!(project.shipped(""), "a");
}

#[test]
fn pattern_may_start_with_a_slash() {
    let mut project = Project::new("private/a data/models/b");
    project.write(".gitignore", "data");
    project.include(&["/data/models"]);
    project.filter.exclude = vec![Pattern::new("/private").unwrap()];
    assert_eq!(project.shipped(""), "data/models/b");
}

#[test]
fn ignore_file_with_mixed_encodings_or_beyond_the_limit_is_an_error() {
    let project = Project::new("b");
    for rules in ["first\nb\0\r\0\n\0", &"*.a\n".repeat(40_000)] {
        project.write(".gitignore", rules);
        assert!(matches!(project.list(""), Err(Error::Read { .. })));
    }
}

#[test]
fn finished_image_has_no_token_of_a_package_registry() {
    let check = |line: &str| Filter::default().check("/app/.npmrc", line.as_bytes());
    assert!(check("//registry.test/:_authToken=${NPM_TOKEN}").is_ok());
    assert!(check("//registry.test/:_authToken=npm_0123456789").is_err());
}

#[test]
fn binary_embeds_no_omitted_file() {
    let project = Project::new("");
    project.write("static/prod.env", "PASSWORD=correct-horse");
    let check = |content: &str| {
        project.write("app", content);
        project.filter.check_binary("app", &project.path("app"), &project.list("").unwrap())
    };

    assert!(check("a program with only its own text").is_ok());
    assert!(
        matches!(check("[PASSWORD=correct-horse]"), Err(Error::Embedded { path, .. }) if path == "static/prod.env")
    );
}

#[test]
fn dot_files_are_shipped_if_git_tracks_them() {
    let project = Project::new(".babelrc .secrets public/.well-known/a .npmrc .env.production");
    project.git("init -q");
    project.git("add .babelrc .npmrc .env.production");
    assert_eq!(project.shipped(""), ".babelrc public/.well-known/a");
}

#[test]
fn only_the_exact_path_includes_a_secret() {
    let mut project = Project::new("data/model.bin data/.env data/prod.env");
    project.write(".gitignore", "data");
    project.write("data/test.key", pem("PRIVATE KEY"));
    project.write("data/token", jwt("system:serviceaccount:a:b"));

    project.include(&["data", "*"]);
    assert_eq!(project.shipped(""), "data/model.bin");
    project.include(&["data/test.key", "data/prod.env", "data/token"]);
    assert_eq!(project.shipped(""), "data/prod.env data/test.key");
}

#[test]
fn symlink_does_not_ship_an_omitted_file() {
    let project = Project::new(".env dump.sql docs/a docs/b.sql coracle-data/server/store/LOCK");
    project.write(".gitignore", "/dump.sql\ndocs/b.sql");
    for (target, link) in
        [(".env", "settings"), ("dump.sql", "seed"), ("docs", "manual"), (".", "loop"), ("no", "lost")]
    {
        symlink(target, project.path(link)).unwrap();
    }
    assert_eq!(project.shipped(""), "docs/a manual/a");
}

#[test]
fn files_of_credentials_are_omitted_under_any_name() {
    let kubeconfig = "apiVersion: v1\nclusters: []\nusers:\n- user:\n    token: abc\n";
    let utf_16 = Vec::from_iter(format!("\u{feff}{kubeconfig}").encode_utf16().flat_map(u16::to_le_bytes));
    let secret = format!("kind: Secret\ndata:\n  tls.key: {}", STANDARD.encode(pem("EC PRIVATE KEY")));
    let wrapped = Vec::from_iter(STANDARD.encode(pem("PRIVATE KEY")).as_bytes().chunks(76)).join(&b'\n');
    let files: [(Vec<u8>, Credential); 12] = [
        (STANDARD.encode(kubeconfig).into(), Credential::Kubeconfig),
        (wrapped, Credential::PrivateKey),
        (kubeconfig.into(), Credential::Kubeconfig),
        (utf_16, Credential::Kubeconfig),
        (r#"{"kind": "Config", "clusters": [], "users": [{"client-key-data": "a"}]}"#.into(), Credential::Kubeconfig),
        (format!("coracle1.abc123.{}.{}\n", "a".repeat(32), "0".repeat(64)).into(), Credential::Token),
        (jwt("system:serviceaccount:shop:ana").into(), Credential::Token),
        ("coracle-keys 1\n00 00\n".into(), Credential::ClusterKeys),
        ((pem("CERTIFICATE") + &pem("RSA PRIVATE KEY")).into(), Credential::PrivateKey),
        (STANDARD.decode(BODY).unwrap(), Credential::PrivateKey),
        (secret.into(), Credential::PrivateKey),
        (format!(r#"{{"kty": "EC", "d": "{BODY}"}}"#).into(), Credential::PrivateKey),
    ];

    for (content, credential) in files {
        let project = Project::new("");
        project.write("notes.txt", content);
        let listing = project.list("").unwrap();
        assert!(listing.files.is_empty(), "{credential}");
        assert_eq!(listing.omitted["notes.txt"], Omission::Credential(credential));
    }
}

#[test]
fn credential_in_code_is_an_error() {
    let literal = format!("KEY = {:?}", pem("PRIVATE KEY"));
    let joined = format!("const key = '-----BEGIN PRIVATE KEY-----\\n' +\n  '{BODY}\\n';");
    for code in [literal, joined, format!("TOKEN = '{}'", jwt("system:serviceaccount:a:b"))] {
        let project = Project::new("");
        project.write("src/app", &code);
        assert!(matches!(project.list(""), Err(Error::Credential { path, .. }) if path == "src/app"), "{code}");
    }
}

#[test]
fn public_keys_and_mentions_of_credentials_are_shipped() {
    let parser = "if (text.startsWith('-----BEGIN PRIVATE KEY-----')) return parse(text);".to_owned();
    let manual = "# Access\n\nclusters: []\nusers:\n- user:\n    token: TOKEN".to_owned();
    for content in [pem("PUBLIC KEY"), pem("CERTIFICATE"), jwt("anonymous"), parser, manual] {
        let project = Project::new("");
        project.write("file", &content);
        assert_eq!(project.shipped(""), "file", "{content}");
    }
}
