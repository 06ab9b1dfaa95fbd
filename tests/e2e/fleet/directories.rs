//! The files of a directory that `coracle channel publish` reads.

use std::fs;

use super::{CHANNEL, Hub, config_map, text};

#[test]
fn publishing_selects_the_same_files_as_the_manifests_directory() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let dir = tempfile::tempdir().expect("create directory");
    fs::create_dir(dir.path().join("sub")).expect("create directory");
    for (file, name) in [("App.YAML", "upper"), ("sub/a.yml", "nested"), ("off.yaml", "off"), (".a.yaml", "hidden")] {
        fs::write(dir.path().join(file), config_map(name).to_string()).expect("write manifest");
    }
    fs::write(dir.path().join("off.yaml.skip"), "").expect("write marker");

    let (_, stderr) = hub.coracle(1, &["channel", "publish", text(dir.path()), CHANNEL]);
    assert!(stderr.contains("off.yaml has a .skip file"), "{stderr}");
    hub.coracle(0, &["channel", "publish", text(dir.path()), CHANNEL, "--yes"]);

    let names = site.kubectl(&["get", "configmaps", "--field-selector=metadata.name!=kube-root-ca.crt", "-o", "name"]);
    assert_eq!(Vec::from_iter(names.lines()), ["configmap/nested", "configmap/upper"]);
}
