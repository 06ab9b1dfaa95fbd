//! `coracle image import` with whole archives, and the archive directory.

use std::{fs, process::Output};

use serde_json::json;

use super::{Image, MANIFEST, assert_ran, create_pod, descriptor};
use crate::{
    cluster::{Cluster, coracle},
    process::{output_with, succeeded},
    registry::digest,
};

/// Builds an OCI archive with an [`Image`] for each name.
fn archive(names: &[&str]) -> Vec<u8> {
    let images: Vec<_> = names.iter().map(|name| Image::new(name)).collect();
    archive_of(&Vec::from_iter(names.iter().copied().zip(&images)))
}

fn archive_of(images: &[(&str, &Image)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut add = |path: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, path, content).expect("append file");
    };

    let mut entries = Vec::new();
    for (name, image) in images {
        for blob in image.blobs.iter().chain([&image.manifest]) {
            add(&format!("blobs/{}", digest(blob).replace(':', "/")), blob);
        }
        let mut entry = descriptor(MANIFEST, &image.manifest);
        entry["annotations"] = json!({"io.containerd.image.name": name});
        entries.push(entry);
    }
    add("index.json", json!({"schemaVersion": 2, "manifests": entries}).to_string().as_bytes());
    builder.into_inner().expect("finish archive")
}

fn image_command(cluster: &Cluster, arguments: &[&str], input: &[u8]) -> Output {
    let mut command = coracle();
    command.arg("image").args(arguments).arg("--data-dir").arg(cluster.data());
    output_with(&mut command, input)
}

#[test]
fn import_takes_a_whole_archive_from_stdin_and_never_another_image() {
    let cluster = Cluster::up();
    let names = ["example.test/shop:1", "example.test/cache:1"];
    let archive = archive(&names);
    let list = |arguments: &[&str]| succeeded(image_command(&cluster, arguments, b"")).0;

    for (arguments, input, expected) in [
        (&["import", "-", "--name", "cache:1"][..], &archive[..], "import standard input: the archive has 2 images"),
        (&["import", "/dev/stdin"], &archive[..600], "/dev/stdin"),
        (&["import", "-"], b"", "the input is empty"),
    ] {
        let output = image_command(&cluster, arguments, input);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
    }
    assert_eq!(list(&["list", "-o", "json"]), "[]");

    let (stdout, _) = succeeded(image_command(&cluster, &["import", "-"], &archive));
    let local = list(&["list"]);
    let published = list(&["list", "--cluster"]);
    for name in names {
        let id = Image::new(name).id();
        for output in [&stdout, &local, &published] {
            assert!(output.lines().any(|line| line.contains(name) && line.ends_with(&id)), "{output}");
        }
    }
    assert_ran(&cluster, &create_pod(&cluster, "cache", names[1], "Never", &[]), &Image::new(names[1]));
    assert_eq!(fs::read_dir(cluster.data().join("agent/runtime/images/tmp")).expect("read directory").count(), 0);
}

#[test]
fn archive_directory_is_imported_at_start_and_on_change_and_survives_garbage_collection() {
    let registry = test_support::FakeRegistry::start();
    let [first, second, late, pulled] =
        ["first", "second", "late", "pulled"].map(|name| format!("{}/{name}:v1", registry.host()));
    let dir = tempfile::tempdir().expect("create directory");
    let write = |name: &str, content: &[u8]| fs::write(dir.path().join(name), content).expect("write archive");
    write("a-corrupt.tar", b"not an archive");
    write("first.tar", &archive(&[&first]));
    super::registries::publish(&registry, "pulled", &Image::new(&pulled));

    let option = format!("--image-archive-dir={}", dir.path().display());
    let mut cluster = Cluster::split_with(&[&option]);
    assert_ran(&cluster, &create_pod(&cluster, "first", &first, "IfNotPresent", &[]), &Image::new(&first));
    assert_eq!(registry.take_requests(), [""; 0]);

    let pod = create_pod(&cluster, "second", &second, "IfNotPresent", &[]);
    cluster.wait_for_events(&["a-corrupt.tar: not a Wasm binary or an image archive", "second BackOff"]);
    write("first.tar", &archive(&[&first, &second]));
    assert_ran(&cluster, &pod, &Image::new(&second));

    assert_ran(&cluster, &create_pod(&cluster, "pulled", &pulled, "IfNotPresent", &[]), &Image::new(&pulled));
    cluster.kubectl(&["delete", "pods", "--all"]);
    write("late.tar", &archive(&[&late]));
    cluster.wait_for_events(&[&format!("ImageArchiveImported: Imported {late}")]);

    cluster.stop_agent();
    cluster.kubectl(&["delete", "events", "--field-selector=reason=ImageArchiveImported"]);
    succeeded(image_command(&cluster, &["rm", &late], b""));
    let mut agent = cluster.agent_command();
    agent.args([&option, "--eviction-hard=imagefs.available<1000Ti", "--image-minimum-gc-age=0"]);
    cluster.run_agent(agent);

    // Only the archive whose image is missing is read again. It is the last in name order.
    cluster.wait_for_events(&[&format!("ImageArchiveImported: Imported {late}")]);
    let events = cluster.kubectl(&["get", "events", "--field-selector=reason=ImageArchiveImported"]);
    assert!(!events.contains("first.tar"), "{events}");

    // Disk pressure removes only the pulled image.
    let listed = cluster.poll(|| {
        let (listed, _) = succeeded(image_command(&cluster, &["list"], b""));
        if listed.contains(&pulled) { Err(listed) } else { Ok(listed) }
    });
    assert!([first, second, late].iter().all(|name| listed.contains(name)), "{listed}");
}

#[test]
fn damaged_image_without_another_copy_runs_with_a_warning_until_it_is_imported_again() {
    let registry = test_support::FakeRegistry::start();
    let name = &*format!("{}/only-copy:v1", registry.host());
    let image = Image::with_files(name);
    let mut cluster = Cluster::split();
    let import = |cluster: &Cluster| {
        succeeded(image_command(cluster, &["import", "-"], &archive_of(&[(name, &image)])));
    };
    import(&cluster);
    succeeded(image_command(&cluster, &["rm", "--cluster", name], b""));

    cluster.shut_down_node();
    let files = cluster.data().join("agent/runtime/images/files");
    let unused = files.join(image.id().trim_start_matches("sha256:")).join("unused");
    fs::write(&unused, "damage").expect("damage a file");
    cluster.start_agent();

    for (pod, policy) in [("never", "Never"), ("if-not-present", "IfNotPresent")] {
        assert_ran(&cluster, &create_pod(&cluster, pod, name, policy, &[]), &image);
        cluster.wait_for_events(&[&format!("{pod} ImageDamaged: Container image \"{name}\" is damaged")]);
    }

    import(&cluster);
    assert_eq!(fs::read_to_string(&unused).expect("read the file"), "intact");
}
