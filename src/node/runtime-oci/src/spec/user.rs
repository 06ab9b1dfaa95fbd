//! Resolves a container's user and groups against the image's `/etc/passwd` and `/etc/group`.
//!
//! The image is untrusted: its files are opened with symlinks confined to its root, and reads are size-limited.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read},
    path::Path,
};

use cri::v1::{LinuxContainerSecurityContext, SupplementalGroupsPolicy};
use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use rustix::fs::OFlags;

/// Maximum bytes read from each file. The rest is ignored.
const LIST_BYTES_MAX: u64 = 16 << 20;
/// The same limit as runc's. It excludes -1, which the kernel treats as "leave unchanged".
const ID_MAX: u32 = i32::MAX.cast_unsigned();

/// A container's user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// All group IDs, starting with the primary one.
    pub groups: Vec<u32>,
    /// The home directory.
    pub home: String,
}

impl User {
    /// Adds the supplementary groups that the user does not have yet.
    ///
    /// # Errors
    /// Fails if an ID is out of range.
    pub fn add_groups(&mut self, groups: impl IntoIterator<Item = u32>) -> Result<(), UserError> {
        for group in groups {
            if !self.groups.contains(&group) {
                self.groups.push(id("group", group.into())?);
            }
        }
        Ok(())
    }
}

/// A user or group that cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The ID is out of range.
    #[error("{kind} {number} is not between 0 and {ID_MAX}")]
    Number {
        /// `user` or `group`.
        kind: &'static str,
        /// The requested ID.
        number: i64,
    },
    /// The name is not in the image.
    #[error("unable to find {kind} {name}: no matching entries in {list} of the image")]
    Name {
        /// `user` or `group`.
        kind: &'static str,
        /// The requested name.
        name: String,
        /// The file that was searched.
        list: &'static str,
    },
}

/// Resolves the user from the security context, or else from the image's `USER`, in the file system at `root`.
///
/// # Errors
/// Fails if a name is unknown or an ID is out of range.
pub fn user(root: &Path, requested: &LinuxContainerSecurityContext, image: &str) -> Result<User, UserError> {
    let (image_user, image_group) = image.split_once(':').unwrap_or((image, ""));
    let by_number = requested.run_as_user.as_ref().map(|user| user.value);
    let text = if requested.run_as_username.is_empty() { image_user } else { &requested.run_as_username };
    let entry = match by_number {
        Some(number) => by_id(root, id("user", number)?),
        None if text.is_empty() => by_id(root, 0),
        None => match text.parse::<i64>() {
            Ok(number) => by_id(root, id("user", number)?),
            Err(_name) => by_name(root, text)?,
        },
    };

    let gid = match requested.run_as_group.as_ref() {
        Some(group) => id("group", group.value)?,
        // The image's group applies only together with the image's user.
        None if by_number.is_none() && requested.run_as_username.is_empty() && !image_group.is_empty() => {
            group(root, image_group)?
        }
        None => entry.gid,
    };

    let own = if requested.supplemental_groups_policy() == SupplementalGroupsPolicy::Strict {
        Vec::new()
    } else {
        groups_of(root, &entry.name)
    };

    let given =
        requested.supplemental_groups.iter().map(|number| id("group", *number)).collect::<Result<Vec<_>, _>>()?;
    let mut user = User { uid: entry.uid, gid, groups: vec![gid], home: entry.home };
    user.add_groups(given.into_iter().chain(own))?;
    Ok(user)
}

struct Entry {
    name: String,
    uid: u32,
    gid: u32,
    home: String,
}

fn id(kind: &'static str, number: i64) -> Result<u32, UserError> {
    u32::try_from(number).ok().filter(|id| *id <= ID_MAX).ok_or(UserError::Number { kind, number })
}

/// Looks up a UID. An unknown one gets group 0 and the home directory `/`.
fn by_id(root: &Path, uid: u32) -> Entry {
    let unknown = || Entry { name: String::new(), uid, gid: 0, home: "/".to_owned() };
    passwd(root).find(|entry| entry.uid == uid).unwrap_or_else(unknown)
}

fn by_name(root: &Path, name: &str) -> Result<Entry, UserError> {
    let unknown = || UserError::Name { kind: "user", name: name.to_owned(), list: "/etc/passwd" };
    passwd(root).find(|entry| entry.name == name).ok_or_else(unknown)
}

fn group(root: &Path, name: &str) -> Result<u32, UserError> {
    if let Ok(number) = name.parse() {
        return id("group", number);
    }
    let unknown = || UserError::Name { kind: "group", name: name.to_owned(), list: "/etc/group" };
    let found = lines(root, "etc/group").find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| number(fields.nth(1)?))?
    });
    found.ok_or_else(unknown)
}

fn groups_of(root: &Path, user: &str) -> Vec<u32> {
    if user.is_empty() {
        return Vec::new();
    }
    let of_user = |line: String| {
        let mut fields = line.split(':').skip(2);
        let gid = number(fields.next()?)?;
        fields.next()?.split(',').any(|member| member.trim() == user).then_some(gid)
    };
    lines(root, "etc/group").filter_map(of_user).collect()
}

/// `name:password:uid:gid:description:home:shell`
fn passwd(root: &Path) -> impl Iterator<Item = Entry> {
    lines(root, "etc/passwd").filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?.to_owned();
        let uid = number(fields.nth(1)?)?;
        let gid = number(fields.next()?)?;
        let home = fields.nth(1).filter(|home| !home.is_empty()).unwrap_or("/").to_owned();
        Some(Entry { name, uid, gid, home })
    })
}

/// Parses an ID from the image's files. -1 must be rejected here too, or the container would stay root.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id <= ID_MAX)
}

fn lines(root: &Path, path: &str) -> impl Iterator<Item = String> {
    let root = ConfinedDir::open(root, Symlinks::InRoot);
    let file = root.ok().and_then(|root| root.open_at(Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK).ok());
    let file = file.map(File::from).filter(|file| file.metadata().is_ok_and(|data| data.is_file()));
    let lines = file.map(|file| BufReader::new(file.take(LIST_BYTES_MAX)).split(b'\n'));
    lines.into_iter().flatten().map_while(Result::ok).map(|line| String::from_utf8_lossy(&line).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use cri::v1::Int64Value;

    use super::*;

    fn root() -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(root.path().join("etc")).expect("a directory");
        let passwd = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/srv:/bin/false\nbroken\nnone:x:4294967295:0::/:/\n";
        fs::write(root.path().join("etc/passwd"), passwd).expect("write succeeds");
        fs::write(root.path().join("etc/group"), "root:x:0:\nlogs:x:4:syslog,web\nstaff:x:50:web\n")
            .expect("write succeeds");
        root
    }

    fn number(value: i64) -> Option<Int64Value> {
        Some(Int64Value { value })
    }

    /// Includes the overflow of CVE-2024-40635.
    #[test]
    fn image_user_is_resolved_by_name_or_id() {
        let root = root();
        let found = |image: &str| {
            let user = user(root.path(), &Default::default(), image).map_err(|error| error.to_string())?;
            Ok::<_, String>((user.uid, user.gid, user.groups, user.home))
        };
        assert_eq!(found(""), Ok((0, 0, vec![0], "/root".to_owned())));
        assert_eq!(found("web"), Ok((33, 34, vec![34, 4, 50], "/srv".to_owned())));
        assert_eq!(found("33"), found("web"));
        assert_eq!(found("web:staff"), Ok((33, 50, vec![50, 4], "/srv".to_owned())));
        assert_eq!(found("1000:7"), Ok((1000, 7, vec![7], "/".to_owned())));
        assert!(found("absent").expect_err("unknown").contains("unable to find user absent"));
        assert!(found("web:none").expect_err("unknown").contains("group none"));
        assert!(found("none").is_err());

        // These would truncate to root or to -1.
        for wrong in ["4294967296", "4294967295", "-1", "0x0"] {
            assert!(found(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn security_context_overrides_image_user() {
        let root = root();
        let requested = LinuxContainerSecurityContext {
            run_as_user: number(33),
            run_as_group: number(99),
            supplemental_groups: vec![99, 2000],
            ..Default::default()
        };
        let found = user(root.path(), &requested, "root:staff").expect("a user");
        assert_eq!((found.uid, found.gid, found.groups), (33, 99, vec![99, 2000, 4, 50]));

        let strict = LinuxContainerSecurityContext {
            supplemental_groups_policy: SupplementalGroupsPolicy::Strict as i32,
            ..requested
        };
        assert_eq!(user(root.path(), &strict, "").expect("a user").groups, [99, 2000]);
        let too_large = LinuxContainerSecurityContext { run_as_user: number(1 << 32), ..Default::default() };
        assert!(user(root.path(), &too_large, "").is_err());
    }

    /// CVE-2026-47262: a huge group file was read into memory.
    #[test]
    fn huge_or_blocking_group_file_is_bounded() {
        let root = root();
        let path = root.path().join("etc/group");
        let far = |at: u64| {
            let file = fs::File::options().write(true).open(&path).expect("a file");
            // A sparse file takes no disk space.
            std::os::unix::fs::FileExt::write_all_at(&file, b"\nlate:x:60:web\n", at).expect("write succeeds");
            user(root.path(), &Default::default(), "web").expect("a user").groups
        };
        assert_eq!(far(1 << 20), [34, 4, 50, 60]);

        fs::write(&path, "logs:x:4:web\n").expect("write succeeds");
        assert_eq!(far(1 << 40), [34, 4]);
        fs::remove_file(&path).expect("removal succeeds");

        // A blocking open of a FIFO would wait for a writer forever.
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::from_raw_mode(0o644)).expect("a pipe");
        assert_eq!(user(root.path(), &Default::default(), "web").expect("a user").groups, [34]);
    }

    #[test]
    fn symlinks_cannot_escape_image() {
        let root = root();
        fs::remove_file(root.path().join("etc/passwd")).expect("removal succeeds");
        std::os::unix::fs::symlink("/../../../../etc/passwd", root.path().join("etc/passwd")).expect("a link");
        // Inside the image's root, the link points to itself.
        assert!(user(root.path(), &Default::default(), "root").is_err());
        assert_eq!(user(root.path(), &Default::default(), "").expect("a user").home, "/");
    }
}
