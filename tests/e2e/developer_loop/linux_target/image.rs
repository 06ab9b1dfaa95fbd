//! The content of an image, which `--dry-run` leaves as an OCI layout.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read},
    path::PathBuf,
    process::Command,
};

use flate2::read::GzDecoder;
use serde_json::Value;

use super::Project;
use crate::developer_loop::expect_exit;

const PROGRAM: &str = "package main\n\nfunc main() { println(\"shop\") }\n";

pub struct Layout(pub PathBuf);

/// Runs a `--dry-run`, and returns the file that it says to push.
pub fn build_output(dry_run: &mut Command) -> PathBuf {
    let (_, stderr) = expect_exit(0, dry_run);
    let command = stderr.lines().find_map(|line| line.trim().strip_prefix("coracle image push "));
    command.and_then(|line| line.split(' ').next()).expect("the command that pushes the image").into()
}

impl Layout {
    fn build(project: &Project) -> Self {
        Self(build_output(&mut project.coracle(&["deploy", "--dry-run"])))
    }

    fn blob(&self, descriptor: &Value) -> Vec<u8> {
        let digest = descriptor["digest"].as_str().expect("a digest");
        fs::read(self.0.join("blobs").join(digest.replace(':', "/"))).expect("read blob")
    }

    /// Returns the descriptors of each architecture's layers.
    fn layers(&self) -> BTreeMap<String, Vec<Value>> {
        let parse = |bytes: Vec<u8>| serde_json::from_slice::<Value>(&bytes).expect("valid JSON");
        let root = parse(fs::read(self.0.join("index.json")).expect("read index"));
        let index = parse(self.blob(&root["manifests"][0]));

        let describe = |entry: &Value| {
            let layers = parse(self.blob(entry))["layers"].as_array().expect("layers").clone();
            (entry["platform"]["architecture"].as_str().expect("an architecture").to_owned(), layers)
        };
        index["manifests"].as_array().expect("manifests").iter().map(describe).collect()
    }

    pub fn files(&self, architecture: &str) -> BTreeMap<String, Vec<u8>> {
        let mut files = BTreeMap::new();
        for layer in &self.layers()[architecture] {
            let blob = io::Cursor::new(self.blob(layer));
            let is_compressed = layer["mediaType"].as_str().is_some_and(|name| name.ends_with("gzip"));
            let archive: Box<dyn Read> = if is_compressed { Box::new(GzDecoder::new(blob)) } else { Box::new(blob) };
            for entry in tar::Archive::new(archive).entries().expect("read layer") {
                let mut entry = entry.expect("read entry");
                let content = files.entry(entry.path().expect("a path").display().to_string()).or_default();
                entry.read_to_end(content).expect("read file");
            }
        }
        files
    }
}

#[test]
fn image_has_each_architecture_and_no_secrets_and_an_edit_changes_one_layer() {
    let files = [
        ("coracle.toml", "target = 'linux'\nbuild.architectures = ['amd64', 'arm64']\nenv_file = 'settings'"),
        ("go.mod", "module shop\n\ngo 1.22\n"),
        ("main.go", PROGRAM),
        ("templates/page.html", "first"),
        ("settings", "MODE=s3cret"),
        (".env", "TOKEN=s3cret"),
        (".git/config", "s3cret"),
        ("certs/server.pem", "-----BEGIN PRIVATE KEY-----\ns3cret"),
    ];
    let project = Project::new(&files);
    let layout = Layout::build(&project);
    let layers = layout.layers();

    // The numbers are `e_machine` of ELF.
    for (architecture, machine) in [("amd64", 62), ("arm64", 183)] {
        let files = layout.files(architecture);
        assert_eq!(files["usr/local/bin/app"][18], machine);
        assert!(files["etc/ssl/certs/ca-certificates.crt"].starts_with(b"-----BEGIN CERTIFICATE-----\n"));
        assert!(files["usr/share/zoneinfo/Europe/Prague"].starts_with(b"TZif"));

        let own = files.iter().filter(|(path, content)| path.starts_with("app/") && !content.is_empty());
        assert_eq!(Vec::from_iter(own.map(|(path, _)| path)), ["app/templates/page.html"]);
    }

    assert_eq!(Layout::build(&Project::new(&files)).layers(), layers, "a copy in another directory");

    project.write("templates/page.html", "second");
    let edited = Layout::build(&project).layers();
    assert_eq!(edited["amd64"].iter().filter(|layer| !layers["amd64"].contains(layer)).count(), 1);
}
