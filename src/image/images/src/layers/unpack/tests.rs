//! Tests unpacking against GNU tar, a model of the OCI layer semantics, and malicious archives.

use std::{collections::BTreeSet, process::Command};

use oci::Digest;
use proptest::prelude::*;
use tar::EntryType;

use super::*;
use crate::{
    blobs::Blobs,
    layers::Layers,
    overlay::mount_overlay,
    testing::{TarEntry, expected, header, layer, listing},
};

struct Fixture {
    dir: tempfile::TempDir,
    blobs: Blobs,
    layers: Layers,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let blobs = Blobs::open(dir.path()).expect("blobs");
        let layers = Layers::open(dir.path().join("layers")).expect("layers");
        Self { dir, blobs, layers }
    }

    fn unpack(&self, layer: &[u8]) -> Result<UnpackedLayer, LayerError> {
        unpack(layer, expected(layer), self.blobs.scratch_dir().expect("a directory"))
    }

    /// Unpacks and commits `layers` (lowest first) and returns their directories.
    fn stack(&self, layers: &[Vec<u8>]) -> Vec<PathBuf> {
        let chains: Vec<Digest> = (0..layers.len()).map(|number| Digest::of(number.to_string().as_bytes())).collect();
        let fresh = layers.iter().zip(&chains).map(|(layer, chain)| {
            let unpacked = self.unpack(layer).unwrap_or_else(|error| panic!("{error}"));
            (*chain, unpacked)
        });
        self.layers.commit(&chains, fresh.collect()).expect("placed");
        self.layers.stack(chains.iter())
    }
}

#[test]
fn unpacking_matches_gnu_tar() {
    test_support::require_root!();
    let fixture = Fixture::new();
    let [source, gnu_dir] = ["source", "theirs"].map(|name| fixture.dir.path().join(name));

    let script = r#"
        mkdir -p usr/bin usr/lib var/tmp empty && ln -s usr/lib lib && ln -s /usr/bin bin && ln -s ../../outside away
        echo hello > usr/bin/hello && chown 12:34 usr/bin/hello && chmod 4755 usr/bin/hello
        ln usr/bin/hello usr/lib/hello && ln usr/bin/hello usr/lib/again && chmod 1777 var/tmp
        mknod null c 1 3 && mknod disk b 259 1048000 && mkfifo -m 600 fifo && chown 70000:70001 null fifo lib
        head -c 300000 /dev/urandom > usr/lib/large && touch -d 1999-12-31T23:59:59.123456789Z usr/lib/large usr/bin
        name=$(printf 'n%.0s' $(seq 200)) && mkdir $name && echo long > $name/$name && ln -s $name/$name long
        truncate -s 5M sparse && echo x >> sparse && echo 'ü and
newline' > "$(printf 'odd\nnäme')" && chmod 0 usr/lib/large empty
    "#;

    fs::create_dir(&source).expect("a directory");
    let status = Command::new("sh").args(["-ec", script]).current_dir(&source).status().expect("a shell");
    assert!(status.success());

    // File capabilities (CAP_NET_BIND_SERVICE and two others) containing a newline, which breaks line-based PAX
    // parsers.
    let capability = b"\x01\0\0\x02\x0a\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    for (name, value) in [("security.capability", &capability[..]), ("user.note", b"a=b\nc")] {
        let file = source.join("usr/lib/large");
        rustix::fs::setxattr(file, name, value, rustix::fs::XattrFlags::empty()).expect("an attribute");
    }

    let attributes = ["--xattrs", "--xattrs-include=*"];
    let posix = [&["--format=posix"][..], &attributes].concat();
    for options in [&["--format=gnu"][..], &posix, &[&posix[..], &["--sparse"]].concat()] {
        let archive = fixture.dir.path().join("archive.tar");
        let run = |dir: &Path, arguments: &[&str]| {
            let tar =
                Command::new("tar").args(arguments).arg("--file").arg(&archive).arg("-C").arg(dir).arg(".").status();
            assert!(tar.expect("tar runs").success(), "{arguments:?}");
        };
        run(&source, &[options, &["--create"]].concat());
        fs::create_dir(&gnu_dir).expect("a directory");
        run(&gnu_dir, &[&attributes[..], &["--extract", "--preserve-permissions", "--numeric-owner"]].concat());

        let ours = fixture.unpack(&fs::read(&archive).expect("an archive")).expect("unpacking succeeds");
        ours.finalize(&[]).expect("settled");
        let ours = listing(ours.dir.path());
        let expected = listing(&gnu_dir);
        assert!(expected.len() > 20);

        for (path, what) in &expected {
            assert_eq!(ours.get(path), Some(what), "{path} {options:?}");
        }
        assert_eq!(ours.len(), expected.len());
        fs::remove_dir_all(&gnu_dir).expect("removal succeeds");
    }
}

#[test]
fn malicious_layers_are_rejected_or_confined() {
    test_support::require_root!();
    let fixture = Fixture::new();
    let canary = fixture.dir.path().join("canary");
    fs::create_dir(&canary).expect("a directory");
    fs::write(canary.join("file"), "sings").expect("write succeeds");

    let before = listing(&canary);
    let outside = canary.to_str().expect("text");
    let into = format!("{outside}/new");
    let up = "../".repeat(20);
    let up_new = format!("{up}{}", &into[1..]);
    let up_canary = format!("{up}{}", &outside[1..]);
    for (entries, expected_error) in [
        (vec![TarEntry::File("../new", "")], "escapes the layer root"),
        (vec![TarEntry::File(&up_new, "")], "escapes the layer root"),
        (vec![TarEntry::File("a/../../new", "")], "escapes the layer root"),
        (vec![TarEntry::File(&into, "")], ""),
        (vec![TarEntry::Symlink("l", outside), TarEntry::File("l/new", "")], ""),
        (
            vec![
                TarEntry::Symlink("l", &up_canary),
                TarEntry::File("l/file", "changed"),
                TarEntry::Directory("l"),
                TarEntry::File("l/new", ""),
            ],
            "",
        ),
        (vec![TarEntry::Symlink("l", outside), TarEntry::File("l/.wh.file", "")], ""),
        (vec![TarEntry::Symlink("l", outside), TarEntry::File("l/.wh..wh..opq", "")], ""),
        (vec![TarEntry::Symlink("l", "/proc/self/cwd"), TarEntry::File("l/new", "")], ""),
        (vec![TarEntry::Symlink("l", &format!("{outside}/file")), TarEntry::File("l", "changed")], ""),
        (
            vec![TarEntry::HardLink("h", &format!("{outside}/file")), TarEntry::File("h", "changed")],
            "not a file in this layer",
        ),
        (vec![TarEntry::HardLink("h", &format!("{up_canary}/file"))], "escapes the layer root"),
        (vec![TarEntry::Symlink("l", outside), TarEntry::HardLink("h", "l/file")], "not a file in this layer"),
        (vec![TarEntry::File(".wh...", "")], "no name"),
        (vec![TarEntry::File("a/.wh..", "")], "no name"),
        (vec![TarEntry::File(".wh.", "")], "no name"),
        (vec![TarEntry::HardLink("a", "a")], "itself"),
        (vec![TarEntry::Symlink("a", "b"), TarEntry::Symlink("b", "a"), TarEntry::File("a/x", "")], "symbolic links"),
        (vec![TarEntry::File("f", ""), TarEntry::File("f/x", "")], "Not a directory"),
        (vec![TarEntry::Directory("d"), TarEntry::HardLink("h", "d")], "not a file in this layer"),
    ] {
        match fixture.unpack(&layer(&entries)) {
            Ok(unpacked) => {
                assert_eq!(expected_error, "", "{entries:?}");
                unpacked.finalize(&[]).expect("settled");
            }
            Err(error) => {
                assert!(
                    !expected_error.is_empty() && error.to_string().contains(expected_error),
                    "{entries:?}: {error}"
                );
            }
        }
        assert_eq!(listing(&canary), before, "{entries:?}");
        assert_eq!(fs::read_dir(fixture.dir.path().join("tmp")).expect("a directory").count(), 0, "{entries:?}");
    }
}

/// Like CVE-2025-62518: archives that tar readers parse differently, so that the scanned image differs from the one
/// that runs.
#[test]
fn ambiguous_archives_cannot_smuggle_entries() {
    test_support::require_root!();
    let fixture = Fixture::new();

    let entry = |kind: EntryType, path: &str, size: u64| {
        let mut header = header(kind, path);
        header.set_size(size);
        header.set_cksum();
        header.as_bytes().to_vec()
    };
    let pax = |kind: EntryType, records: &str| {
        let text = [records.as_bytes(), &vec![0; 512 - records.len()]].concat();
        [entry(kind, "pax", records.len() as u64), text].concat()
    };

    let smuggled = entry(EntryType::Regular, "smuggled", 0);
    let long_name = [entry(EntryType::GNULongName, "long", 5), b"long".to_vec(), vec![0; 508]].concat();
    let file = |size| entry(EntryType::Regular, "file", size);
    let dir = entry(EntryType::Directory, "dir", 512);
    let cases = [
        // A reader that ignores the PAX size finds another entry inside the content.
        (vec![pax(EntryType::XHeader, "12 size=512\n"), file(0), smuggled.clone()], ""),
        (vec![pax(EntryType::XHeader, "10 size=0\n"), file(512), smuggled.clone()], ""),
        (vec![pax(EntryType::XGlobalHeader, "12 size=512\n"), file(0), smuggled.clone()], "sets a path or size"),
        (vec![dir, smuggled.clone()], "has a size and no content"),
        (vec![pax(EntryType::XHeader, "12 path=pax\n"), long_name, file(0)], "both a GNU long name and a PAX path"),
    ];

    for (number, (parts, expected_error)) in cases.into_iter().enumerate() {
        let archive = [parts.concat(), vec![0; 1024]].concat();
        match fixture.unpack(&archive) {
            Err(error) => {
                assert!(!expected_error.is_empty() && error.to_string().contains(expected_error), "{number}: {error}")
            }
            Ok(unpacked) => {
                assert_eq!(expected_error, "", "{number}");
                let path = fixture.dir.path().join("archive.tar");
                let gnu_dir = fixture.dir.path().join("theirs");
                fs::write(&path, &archive).expect("write succeeds");
                fs::create_dir(&gnu_dir).expect("a directory");
                let tar = Command::new("tar").arg("-xf").arg(&path).arg("-C").arg(&gnu_dir).status();
                assert!(tar.expect("tar runs").success());
                let names = |dir: &Path| listing(dir).into_keys().collect::<Vec<_>>();
                assert_eq!(names(unpacked.dir.path()), names(&gnu_dir), "{number}");
                fs::remove_dir_all(&gnu_dir).expect("removal succeeds");
            }
        }
    }
}

#[test]
fn out_of_range_owners_are_rejected() {
    test_support::require_root!();
    let fixture = Fixture::new();
    for owner in [u64::from(u32::MAX), 1 << 32, u64::MAX >> 2] {
        let mut header = header(EntryType::Regular, "file");
        header.set_uid(owner);
        header.set_cksum();
        let mut archive = tar::Builder::new(Vec::new());
        archive.append(&header, io::empty()).expect("an entry");
        let error = fixture.unpack(&archive.into_inner().expect("an archive"));
        assert!(error.expect_err("must be rejected").to_string().contains("invalid owner"), "{owner}");
    }
}

#[test]
fn overlay_xattrs_are_dropped() {
    test_support::require_root!();
    let fixture = Fixture::new();
    let mut archive = tar::Builder::new(Vec::new());
    let attributes =
        [("trusted.overlay.redirect", &b"/etc"[..]), ("trusted.overlay.opaque", b"y"), ("user.kept", b"k")];
    let names: Vec<String> = attributes.iter().map(|(name, _)| format!("SCHILY.xattr.{name}")).collect();
    archive
        .append_pax_extensions(names.iter().map(String::as_str).zip(attributes.iter().map(|(_, value)| *value)))
        .expect("attributes");

    let mut header = header(EntryType::Directory, "dir");
    header.set_cksum();
    archive.append(&header, io::empty()).expect("an entry");
    let unpacked = fixture.unpack(&archive.into_inner().expect("an archive")).expect("unpacking succeeds");
    let dir = &listing(unpacked.dir.path())["dir"];
    assert!(dir.contains("user.kept") && !dir.contains("trusted"), "{dir}");
}

#[test]
fn implied_directory_inherits_lower_metadata() {
    test_support::require_root!();
    let fixture = Fixture::new();
    let mut below = tar::Builder::new(Vec::new());
    let mut header = header(EntryType::Directory, "home/user");
    header.set_uid(7);
    header.set_gid(8);
    header.set_mode(0o2750);
    header.set_mtime(99);
    header.set_cksum();
    below.append(&header, io::empty()).expect("an entry");

    let above = layer(&[
        TarEntry::File("home/user/file", ""),
        TarEntry::File("home/user/.wh.gone", ""),
        TarEntry::Device("home/user/c", 0, 0),
    ]);
    let stack = fixture.stack(&[below.into_inner().expect("an archive"), above]);
    let found = listing(&stack[1]);
    assert_eq!(found["home/user"], "directory 2750 7:8 99.0 {}");
    assert_eq!(found.len(), 3, "whiteouts that hide nothing must be dropped: {found:?}");
}

/// One operation of a layer in the model.
#[derive(Debug, Clone)]
enum Change {
    File(String),
    Directory(String),
    Remove(String),
    RemoveAll(String),
}

type Files = BTreeMap<String, Option<String>>;

/// Applies a layer as the OCI image spec describes: whiteouts first, then additions.
fn apply(files: &mut Files, number: usize, changes: &[Change]) {
    let below = |path: &str, of: &str| path.strip_prefix(of).is_some_and(|rest| rest.starts_with('/'));
    for change in changes {
        match change {
            Change::Remove(removed) => files.retain(|path, _| path != removed && !below(path, removed)),
            Change::RemoveAll(dir) => files.retain(|path, _| !dir.is_empty() && !below(path, dir)),
            Change::File(_) | Change::Directory(_) => {}
        }
    }

    for change in changes {
        let (path, content) = match change {
            Change::File(path) => (path.as_str(), Some(format!("{path} of {number}"))),
            Change::Directory(path) | Change::RemoveAll(path) => (path.as_str(), None),
            // A whiteout implies its parent directory.
            Change::Remove(path) => (path.rsplit_once('/').map_or("", |(dir, _)| dir), None),
        };
        if path.is_empty() {
            continue;
        }

        for (slash, _) in path.match_indices('/') {
            files.insert(path[..slash].to_owned(), None);
        }
        if content.is_some() {
            files.retain(|other, _| !below(other, path));
        }
        files.insert(path.to_owned(), content);
    }
}

fn encode_layer(number: usize, changes: &[Change]) -> Vec<u8> {
    let texts: Vec<(u8, String, String)> = changes
        .iter()
        .map(|change| match change {
            Change::File(path) => (0, path.clone(), format!("{path} of {number}")),
            Change::Directory(path) => (1, path.clone(), String::new()),
            Change::Remove(path) => {
                let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
                (0, format!("{dir}/.wh.{name}"), String::new())
            }
            Change::RemoveAll(path) => (0, format!("{path}/.wh..wh..opq"), String::new()),
        })
        .collect();
    let entries: Vec<TarEntry<'_>> = texts
        .iter()
        .map(|(kind, path, text)| if *kind == 0 { TarEntry::File(path, text) } else { TarEntry::Directory(path) })
        .collect();
    layer(&entries)
}

/// Generates a layer. Names starting with `d` are directories, `f` files, and `m` may change type between layers.
fn changes() -> impl Strategy<Value = Vec<Change>> {
    let change = prop_oneof![
        4 => "(d[01]/){0,2}f[01]".prop_map(Change::File),
        1 => "(d[01]/){0,2}m".prop_map(Change::File),
        1 => "(d[01]/){0,2}m".prop_map(Change::Directory),
        1 => "(d[01]/){0,1}d[01]".prop_map(Change::Directory),
        3 => "(d[01]/){0,2}[dfm][01]?".prop_map(Change::Remove),
        1 => "(d[01](/d[01])?)?".prop_map(Change::RemoveAll),
    ];

    // Each path occurs once per archive.
    prop::collection::vec(change, 0..8).prop_map(|changes| {
        let mut seen = BTreeSet::new();
        let path = |change: &Change| match change {
            Change::File(path) | Change::Directory(path) => path.clone(),
            Change::Remove(path) => format!("-{path}"),
            Change::RemoveAll(path) => format!("*{path}"),
        };
        changes.into_iter().filter(|change| seen.insert(path(change))).collect()
    })
}

/// For any additions and whiteouts in any order, the mounted overlay matches the OCI image spec.
#[test]
fn stacked_layers_match_oci_model() {
    test_support::require_root!();
    proptest!(ProptestConfig::with_cases(150), |(layers in prop::collection::vec(changes(), 1..5))| {
        let mut model = Files::new();
        for (number, changes) in layers.iter().enumerate() {
            apply(&mut model, number, changes);
        }

        let fixture = Fixture::new();
        let archives: Vec<_> = layers.iter().enumerate().map(|(number, changes)| encode_layer(number, changes)).collect();
        let mut stack = fixture.stack(&archives);
        let dirs = ["empty", "upper", "work", "target"].map(|name| fixture.dir.path().join(name));
        dirs.iter().for_each(|path| fs::create_dir(path).expect("a directory"));
        let [empty, upper, work, target] = dirs;
        stack.insert(0, empty);
        let paths: Vec<&Path> = stack.iter().map(PathBuf::as_path).collect();
        mount_overlay(&paths, [&upper, &work], crate::overlay::Durability::Volatile, &target).expect("mount succeeds");

        let seen: Files = listing(&target)
            .into_keys()
            .map(|path| {
                let content = fs::read_to_string(target.join(&path)).ok();
                (path, content)
            })
            .collect();

        // Detach, because a child process forked by another test may hold a descriptor into the mount.
        nix::mount::umount2(&target, nix::mount::MntFlags::MNT_DETACH).expect("unmount succeeds");
        prop_assert_eq!(seen, model);
    });
}
