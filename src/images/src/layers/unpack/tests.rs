//! Against GNU tar, against a model of what layers mean, and against archives that mean harm.

use std::{collections::BTreeSet, process::Command};

use proptest::prelude::*;
use tar::EntryType;

use super::*;
use crate::{
    blobs::{Blobs, Digest},
    layers::Layers,
    overlay::mount_overlay,
    testing::{E, expected, header, is_root, layer, listing},
};

struct Place {
    folder: tempfile::TempDir,
    blobs: Blobs,
    layers: Layers,
}

impl Place {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let blobs = Blobs::open(folder.path()).expect("blobs");
        let layers = Layers::open(folder.path().join("layers")).expect("layers");
        Self { folder, blobs, layers }
    }

    fn unpack(&self, layer: &[u8]) -> Result<Unpacked, LayerError> {
        unpack(layer, expected(layer), self.blobs.scratch_folder().expect("a folder"))
    }

    /// Puts layers into their places, the lowest first, and returns their folders.
    fn stack(&self, layers: &[Vec<u8>]) -> Vec<PathBuf> {
        let chains: Vec<Digest> = (0..layers.len()).map(|number| Digest::of(number.to_string().as_bytes())).collect();
        let fresh = layers.iter().zip(&chains).map(|(layer, chain)| {
            let unpacked = self.unpack(layer).unwrap_or_else(|error| panic!("{error}"));
            (chain.clone(), unpacked)
        });
        self.layers.place(&chains, fresh.collect()).expect("placed");
        self.layers.stack(chains.iter())
    }
}

#[test]
fn a_layer_becomes_what_gnu_tar_makes_of_it() {
    if !is_root() {
        return;
    }
    let place = Place::new();
    let [source, theirs] = ["source", "theirs"].map(|name| place.folder.path().join(name));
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
    fs::create_dir(&source).expect("a folder");
    let made = Command::new("sh").args(["-ec", script]).current_dir(&source).status().expect("a shell");
    assert!(made.success());
    // Capabilities of a file: CAP_NET_BIND_SERVICE and two others, with the newline that tears them apart elsewhere.
    let capability = b"\x01\0\0\x02\x0a\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    for (name, value) in [("security.capability", &capability[..]), ("user.note", b"a=b\nc")] {
        let file = source.join("usr/lib/large");
        rustix::fs::setxattr(file, name, value, rustix::fs::XattrFlags::empty()).expect("an attribute");
    }
    let attributes = ["--xattrs", "--xattrs-include=*"];
    let posix = [&["--format=posix"][..], &attributes].concat();
    for options in [&["--format=gnu"][..], &posix, &[&posix[..], &["--sparse"]].concat()] {
        let archive = place.folder.path().join("archive.tar");
        let run = |folder: &Path, arguments: &[&str]| {
            let tar =
                Command::new("tar").args(arguments).arg("--file").arg(&archive).arg("-C").arg(folder).arg(".").status();
            assert!(tar.expect("tar runs").success(), "{arguments:?}");
        };
        run(&source, &[options, &["--create"]].concat());
        fs::create_dir(&theirs).expect("a folder");
        run(&theirs, &[&attributes[..], &["--extract", "--preserve-permissions", "--numeric-owner"]].concat());
        let ours = place.unpack(&fs::read(&archive).expect("an archive")).expect("unpacked");
        ours.settle(&[]).expect("settled");
        let (ours, expected) = (listing(ours.folder.path()), listing(&theirs));
        assert!(expected.len() > 20);
        for (path, what) in &expected {
            assert_eq!(ours.get(path), Some(what), "{path} {options:?}");
        }
        assert_eq!(ours.len(), expected.len());
        fs::remove_dir_all(&theirs).expect("removed");
    }
}

#[test]
fn what_means_harm_is_refused_or_stays_inside_and_leaves_nothing() {
    if !is_root() {
        return;
    }
    let place = Place::new();
    let canary = place.folder.path().join("canary");
    fs::create_dir(&canary).expect("a folder");
    fs::write(canary.join("file"), "sings").expect("written");
    let before = listing(&canary);
    let outside = canary.to_str().expect("text");
    let into = format!("{outside}/new");
    let up = "../".repeat(20);
    let (up_new, up_canary) = (format!("{up}{}", &into[1..]), format!("{up}{}", &outside[1..]));
    for (entries, refusal) in [
        (vec![E::File("../new", "")], "leads out"),
        (vec![E::File(&up_new, "")], "leads out"),
        (vec![E::File("a/../../new", "")], "leads out"),
        (vec![E::File(&into, "")], ""),
        (vec![E::Symlink("l", outside), E::File("l/new", "")], ""),
        (vec![E::Symlink("l", &up_canary), E::File("l/file", "changed"), E::Folder("l"), E::File("l/new", "")], ""),
        (vec![E::Symlink("l", outside), E::File("l/.wh.file", "")], ""),
        (vec![E::Symlink("l", outside), E::File("l/.wh..wh..opq", "")], ""),
        (vec![E::Symlink("l", "/proc/self/cwd"), E::File("l/new", "")], ""),
        (vec![E::Symlink("l", &format!("{outside}/file")), E::File("l", "changed")], ""),
        (vec![E::HardLink("h", &format!("{outside}/file")), E::File("h", "changed")], "no file of this layer"),
        (vec![E::HardLink("h", &format!("{up_canary}/file"))], "leads out"),
        (vec![E::Symlink("l", outside), E::HardLink("h", "l/file")], "no file of this layer"),
        (vec![E::File(".wh...", "")], "no name"),
        (vec![E::File("a/.wh..", "")], "no name"),
        (vec![E::File(".wh.", "")], "no name"),
        (vec![E::HardLink("a", "a")], "itself"),
        (vec![E::Symlink("a", "b"), E::Symlink("b", "a"), E::File("a/x", "")], "symbolic links"),
        (vec![E::File("f", ""), E::File("f/x", "")], "Not a directory"),
        (vec![E::Folder("d"), E::HardLink("h", "d")], "no file of this layer"),
    ] {
        match place.unpack(&layer(&entries)) {
            Ok(unpacked) => {
                assert_eq!(refusal, "", "{entries:?}");
                unpacked.settle(&[]).expect("settled");
            }
            Err(error) => {
                assert!(!refusal.is_empty() && error.to_string().contains(refusal), "{entries:?}: {error}");
            }
        }
        assert_eq!(listing(&canary), before, "{entries:?}");
        assert_eq!(fs::read_dir(place.folder.path().join("tmp")).expect("a folder").count(), 0, "{entries:?}");
    }
}

/// CVE-2025-62518 and its like: an archive that readers take for different ones, so that what is examined is not what runs.
#[test]
fn nothing_is_smuggled_past_those_who_read_archives_otherwise() {
    if !is_root() {
        return;
    }
    let place = Place::new();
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
    let (file, folder) = (|size| entry(EntryType::Regular, "file", size), entry(EntryType::Directory, "folder", 512));
    let cases = [
        // Who overlooks the true size finds another entry in the content.
        (vec![pax(EntryType::XHeader, "12 size=512\n"), file(0), smuggled.clone()], ""),
        (vec![pax(EntryType::XHeader, "10 size=0\n"), file(512), smuggled.clone()], ""),
        (vec![pax(EntryType::XGlobalHeader, "12 size=512\n"), file(0), smuggled.clone()], "one name or size"),
        (vec![folder, smuggled.clone()], "has a size and no content"),
        (vec![pax(EntryType::XHeader, "12 path=pax\n"), long_name, file(0)], "two names"),
    ];
    for (number, (parts, refusal)) in cases.into_iter().enumerate() {
        let archive = [parts.concat(), vec![0; 1024]].concat();
        match place.unpack(&archive) {
            Err(error) => assert!(!refusal.is_empty() && error.to_string().contains(refusal), "{number}: {error}"),
            Ok(unpacked) => {
                assert_eq!(refusal, "", "{number}");
                let (path, theirs) = (place.folder.path().join("archive.tar"), place.folder.path().join("theirs"));
                fs::write(&path, &archive).expect("written");
                fs::create_dir(&theirs).expect("a folder");
                let tar = Command::new("tar").arg("-xf").arg(&path).arg("-C").arg(&theirs).status();
                assert!(tar.expect("tar runs").success());
                let names = |folder: &Path| listing(folder).into_keys().collect::<Vec<_>>();
                assert_eq!(names(unpacked.folder.path()), names(&theirs), "{number}");
                fs::remove_dir_all(&theirs).expect("removed");
            }
        }
    }
}

#[test]
fn owners_that_the_kernel_would_take_for_others_are_refused() {
    if !is_root() {
        return;
    }
    let place = Place::new();
    for owner in [u64::from(u32::MAX), 1 << 32, u64::MAX >> 2] {
        let mut header = header(EntryType::Regular, "file");
        header.set_uid(owner);
        header.set_cksum();
        let mut archive = tar::Builder::new(Vec::new());
        archive.append(&header, io::empty()).expect("an entry");
        let refused = place.unpack(&archive.into_inner().expect("an archive"));
        assert!(refused.expect_err("refused").to_string().contains("is no owner"), "{owner}");
    }
}

#[test]
fn what_overlayfs_reads_from_a_layer_is_not_the_images_to_say() {
    if !is_root() {
        return;
    }
    let place = Place::new();
    let mut archive = tar::Builder::new(Vec::new());
    let attributes =
        [("trusted.overlay.redirect", &b"/etc"[..]), ("trusted.overlay.opaque", b"y"), ("user.kept", b"k")];
    let names: Vec<String> = attributes.iter().map(|(name, _)| format!("SCHILY.xattr.{name}")).collect();
    archive
        .append_pax_extensions(names.iter().map(String::as_str).zip(attributes.iter().map(|(_, value)| *value)))
        .expect("attributes");
    let mut header = header(EntryType::Directory, "folder");
    header.set_cksum();
    archive.append(&header, io::empty()).expect("an entry");
    let unpacked = place.unpack(&archive.into_inner().expect("an archive")).expect("unpacked");
    let folder = &listing(unpacked.folder.path())["folder"];
    assert!(folder.contains("user.kept") && !folder.contains("trusted"), "{folder}");
}

#[test]
fn a_folder_that_no_entry_describes_is_as_it_was_below() {
    if !is_root() {
        return;
    }
    let place = Place::new();
    let mut below = tar::Builder::new(Vec::new());
    let mut header = header(EntryType::Directory, "home/user");
    header.set_uid(7);
    header.set_gid(8);
    header.set_mode(0o2750);
    header.set_mtime(99);
    header.set_cksum();
    below.append(&header, io::empty()).expect("an entry");
    let above =
        layer(&[E::File("home/user/file", ""), E::File("home/user/.wh.gone", ""), E::Device("home/user/c", 0, 0)]);
    let stack = place.stack(&[below.into_inner().expect("an archive"), above]);
    let found = listing(&stack[1]);
    assert_eq!(found["home/user"], "folder 2750 7:8 99.0 {}");
    assert_eq!(found.len(), 3, "what hides nothing is not there: {found:?}");
}

/// What a layer of the model does.
#[derive(Debug, Clone)]
enum Change {
    File(String),
    Folder(String),
    Remove(String),
    RemoveAll(String),
}

type Files = BTreeMap<String, Option<String>>;

/// Applies a layer as the specification says it: first all that it removes from below, then all that it brings.
fn apply(files: &mut Files, number: usize, changes: &[Change]) {
    let below = |path: &str, of: &str| path.strip_prefix(of).is_some_and(|rest| rest.starts_with('/'));
    for change in changes {
        match change {
            Change::Remove(gone) => files.retain(|path, _| path != gone && !below(path, gone)),
            Change::RemoveAll(folder) => files.retain(|path, _| !folder.is_empty() && !below(path, folder)),
            Change::File(_) | Change::Folder(_) => {}
        }
    }
    for change in changes {
        let (path, content) = match change {
            Change::File(path) => (path.as_str(), Some(format!("{path} of {number}"))),
            Change::Folder(path) | Change::RemoveAll(path) => (path.as_str(), None),
            // The folder of what is removed is there, too.
            Change::Remove(path) => (path.rsplit_once('/').map_or("", |(folder, _)| folder), None),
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

fn written(number: usize, changes: &[Change]) -> Vec<u8> {
    let texts: Vec<(u8, String, String)> = changes
        .iter()
        .map(|change| match change {
            Change::File(path) => (0, path.clone(), format!("{path} of {number}")),
            Change::Folder(path) => (1, path.clone(), String::new()),
            Change::Remove(path) => {
                let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
                (0, format!("{folder}/.wh.{name}"), String::new())
            }
            Change::RemoveAll(path) => (0, format!("{path}/.wh..wh..opq"), String::new()),
        })
        .collect();
    let entries: Vec<E<'_>> =
        texts.iter().map(|(kind, path, text)| if *kind == 0 { E::File(path, text) } else { E::Folder(path) }).collect();
    layer(&entries)
}

/// Names by what they can be: `d` a folder with something in it, `f` a file, `m` either from layer to layer.
fn changes() -> impl Strategy<Value = Vec<Change>> {
    let change = prop_oneof![
        4 => "(d[01]/){0,2}f[01]".prop_map(Change::File),
        1 => "(d[01]/){0,2}m".prop_map(Change::File),
        1 => "(d[01]/){0,2}m".prop_map(Change::Folder),
        1 => "(d[01]/){0,1}d[01]".prop_map(Change::Folder),
        3 => "(d[01]/){0,2}[dfm][01]?".prop_map(Change::Remove),
        1 => "(d[01](/d[01])?)?".prop_map(Change::RemoveAll),
    ];
    // An archive has each path once.
    prop::collection::vec(change, 0..8).prop_map(|changes| {
        let mut seen = BTreeSet::new();
        let path = |change: &Change| match change {
            Change::File(path) | Change::Folder(path) => path.clone(),
            Change::Remove(path) => format!("-{path}"),
            Change::RemoveAll(path) => format!("*{path}"),
        };
        changes.into_iter().filter(|change| seen.insert(path(change))).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]
    /// Whatever layers bring and remove, in whatever order, a container sees what the specification says.
    #[test]
    fn stacked_layers_show_what_the_specification_says(layers in prop::collection::vec(changes(), 1..5)) {
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let mut model = Files::new();
        for (number, changes) in layers.iter().enumerate() {
            apply(&mut model, number, changes);
        }
        let place = Place::new();
        let archives: Vec<_> = layers.iter().enumerate().map(|(number, changes)| written(number, changes)).collect();
        let mut stack = place.stack(&archives);
        let own = ["empty", "upper", "work", "target"].map(|name| place.folder.path().join(name));
        own.iter().for_each(|path| fs::create_dir(path).expect("a folder"));
        let [empty, upper, work, target] = own;
        stack.insert(0, empty);
        let paths: Vec<&Path> = stack.iter().map(PathBuf::as_path).collect();
        mount_overlay(&paths, [&upper, &work], &target).expect("mounted");
        let seen: Files = listing(&target)
            .into_keys()
            .map(|path| {
                let content = fs::read_to_string(target.join(&path)).ok();
                (path, content)
            })
            .collect();
        // Detached: a child that another test is starting may have a copy of a descriptor in there.
        nix::mount::umount2(&target, nix::mount::MntFlags::MNT_DETACH).expect("unmounted");
        prop_assert_eq!(seen, model);
    }
}
