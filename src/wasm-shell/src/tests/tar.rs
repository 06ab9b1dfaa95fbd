use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
};

use ::tar::{Archive, Builder, EntryType, Header};
use proptest::prelude::*;

use super::*;

const EXTRACT: [&str; 7] = ["tar", "--no-same-permissions", "--no-same-owner", "-xmf", "-", "-C", "/tmp"];

/// Appends a member without the checks of the `tar` crate.
fn append(archive: &mut Builder<Vec<u8>>, kind: EntryType, path: &str, link: &str, data: &[u8]) {
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o6755);
    header.set_mtime(1000);
    header.set_size(data.len() as u64);
    header.set_cksum();
    archive.append(&header, data).expect("append a member");
}

fn archive(members: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (kind, path, link) in members {
        append(&mut archive, *kind, path, link, if kind.is_file() { b"data" } else { b"" });
    }
    archive.into_inner().expect("finish the archive")
}

#[test]
fn extraction_restores_links_and_times_but_not_setuid() {
    let container = Container::new();
    let members = [
        (EntryType::Regular, "/d/file", ""),
        (EntryType::Symlink, "d/soft", "file"),
        (EntryType::Link, "hard", "d/file"),
    ];
    for _overwrite in 0..2 {
        let finished = container.run(&["tar", "xv"], &archive(&members));
        assert_eq!((finished.code, &finished.stdout[..]), (0, &b"/d/file\nd/soft\nhard\n"[..]), "{finished:?}");
    }

    container.check("cat d/soft hard; tar cf a d/soft; tar -tf a", "datadatad/soft\n");
    let metadata = fs::metadata(container.path("root/tmp/hard")).expect("stat the file");
    assert_eq!((metadata.mode() & 0o7700, metadata.mtime(), metadata.nlink()), (0o700, 1000, 2));
}

#[test]
fn hostile_members_stay_in_the_destination() {
    use EntryType::{Char, Link, Regular, Symlink};

    for (members, message) in [
        (&[(Regular, "../escaped", "")][..], "contains '..'"),
        (&[(Symlink, "up", ".."), (Regular, "up/escaped", "")], "through a symlink"),
        (&[(Symlink, "out", "../../outside"), (Regular, "out/secret", "")], "through a symlink"),
        (&[(Symlink, "out", "../../outside"), (Link, "hard", "out/secret")], "through a symlink"),
        (&[(Link, "hard", "../ro/config")], "contains '..'"),
        (&[(Symlink, "absolute", "/etc")], "Operation not permitted"),
        (&[(Char, "device", "")], "not supported"),
    ] {
        let container = Container::new();
        let finished = container.run(&EXTRACT, &archive(members));
        assert!(finished.code == 1 && finished.stderr.contains(message), "{members:?}: {finished:?}");
        container.check("ls /", "ro\ntmp\n");
        container.assert_confined();
    }

    let container = Container::new();
    let finished = container.run(&["tar", "xC", "/"], &archive(&[(Link, "hard", "ro/config")]));
    assert!(finished.stderr.contains("Read-only file system"), "{finished:?}");
    let overwrite = archive(&[(Symlink, "link", "../../outside/secret"), (Regular, "link", "")]);
    assert_eq!(container.run(&EXTRACT, &overwrite).code, 0);
    container.assert_confined();
}

#[test]
fn invalid_archive_leaves_existing_files_intact() {
    let container = Container::new();
    container.write("root/tmp/file", "old");
    let valid = archive(&[(EntryType::Regular, "file", "")]);
    let mut huge_name = Builder::new(Vec::new());
    append(&mut huge_name, EntryType::GNULongName, "name", "", &[b'a'; 100_000]);

    for (input, message) in [
        (&valid[..514], "unexpected end of archive"),
        (&[], "unexpected end of archive"),
        (&valid[1..], "invalid header checksum"),
        (&huge_name.into_inner().expect("finish the archive"), "extended header is longer than"),
    ] {
        let finished = container.run(&EXTRACT, input);
        assert!(finished.code == 1 && finished.stderr.contains(message), "{finished:?}");
        container.check("ls -A; cat file", "file\nold");
    }
}

#[test]
fn pax_path_may_contain_a_newline() {
    let mut archive = Builder::new(Vec::new());
    append(&mut archive, EntryType::XHeader, "pax", "", "13 path=é\nb\n".as_bytes());
    append(&mut archive, EntryType::Regular, "ignored", "", b"data");

    let container = Container::new();
    assert_eq!(container.run(&EXTRACT, &archive.into_inner().expect("finish the archive")).code, 0);
    container.check("cat 'é\nb'", "data");
}

proptest! {
    #![proptest_config(proptest_config(40))]

    #[test]
    fn created_archives_are_standard_and_round_trip(
        files in prop::collection::btree_map(
            prop::collection::vec((1_u8..).prop_filter("a separator", |byte| *byte != b'/'), 3..200),
            prop_oneof![0..1100_usize, 65_000..66_000_usize],
            1..5,
        ),
    ) {
        let container = Container::new();
        let files: BTreeMap<PathBuf, Vec<u8>> = files
            .iter()
            .map(|(name, size)| (Path::new("in/dir").join(OsStr::from_bytes(name)), name.iter().copied().cycle().take(*size).collect()))
            .collect();
        files.iter().for_each(|(path, data)| container.write(Path::new("root").join(path), data));

        let created = container.run(&["tar", "cf", "-", "/in"], b"");
        Archive::new(&created.stdout[..]).unpack(container.path("unpacked")).expect("a valid archive");
        prop_assert_eq!((created.code, container.run(&EXTRACT, &created.stdout).code), (0, 0));
        for (path, data) in &files {
            for dir in ["unpacked", "root/tmp"] {
                prop_assert!(&fs::read(container.path(dir).join(path)).expect("read a file") == data);
            }
        }
    }
}
