//! `local` volumes in filesystem mode whose path is a block device. A blank device is formatted on first use.

use std::{ffi::OsStr, fs::File, io::Read, path::Path};

use super::{
    Error, VolumeSpec,
    host::{self, MOUNT, Program},
};

const BLKID: Program = Program { name: "blkid", package: "util-linux" };
const MKFS: Program = Program { name: "mkfs", package: "util-linux" };
/// The exit code of `blkid` if it finds no filesystem, partition table or other signature.
const NO_SIGNATURE: i32 = 2;
/// Covers the superblocks of the common filesystems.
const READ_CHECK_BYTES: usize = 128 << 10;
const DEFAULT_FS_TYPE: &str = "ext4";

/// Mounts `device` at `staging`. Without an `fs_type`, that of the existing filesystem is detected.
pub(super) async fn stage(
    spec: &VolumeSpec,
    device: &Path,
    fs_type: Option<&str>,
    staging: &Path,
) -> Result<(), Error> {
    if let Some(name) = fs_type.filter(|name| !name.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
        return Err(Error::FsType(name.to_owned()));
    }
    // The programs would take a relative path for an option or a label.
    let device = &Path::new("/").join(device);
    if host::is_mounted(staging).await? {
        return Ok(());
    }

    if is_blank(device).await? {
        if spec.read_only {
            return Err(Error::ReadOnlyBlank(device.to_owned()));
        }
        MKFS.run(&["-t".as_ref(), fs_type.unwrap_or(DEFAULT_FS_TYPE).as_ref(), device.as_ref()]).await?;
    }

    host::create_dir(staging).await?;
    // With `nofail`, a failed mount would succeed, and the Pod would write to the node's disk.
    let own = spec.mount_options.iter().flat_map(|options| options.split(',')).filter(|option| *option != "nofail");
    let options = Vec::from_iter(["defaults"].into_iter().chain(own)).join(",");
    let flags = ["-t", fs_type.unwrap_or("auto"), "-o", &options].map(OsStr::new);
    MOUNT.run(&[&flags[..], &[device.as_ref(), staging.as_ref()]].concat()).await
}

async fn is_blank(device: &Path) -> Result<bool, Error> {
    match BLKID.run(&["-p".as_ref(), device.as_ref()]).await {
        Ok(()) => Ok(false),
        // `blkid` also exits with this code if it cannot read the device, which must not lead to formatting it.
        Err(Error::Command { exit_code: Some(NO_SIGNATURE), .. }) => {
            host::blocking("read", device, |device| File::open(device)?.read_exact(&mut vec![0; READ_CHECK_BYTES]))
                .await?;
            Ok(true)
        }
        Err(error) => Err(error),
    }
}
