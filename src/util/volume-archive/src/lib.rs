//! Archives of volumes that are in use, for backups.
//!
//! An archive is a tar file whose one top-level entry, [`ROOT`], is the volume's directory or filesystem image. It has
//! directories, regular files, symlinks and hard links, with their modes, owners and modification times.
//!
//! Whether a copy is usable is known only at its end, so archives are sent and stored in frames that an [`Outcome`] follows.

#![forbid(unsafe_code)]

mod frames;
mod pack;
mod sqlite;
#[cfg(test)]
mod tests;
mod unpack;
mod walk;

pub use self::{
    frames::{FrameReader, FrameWriter, Outcome},
    pack::pack,
    sqlite::Scratch,
    unpack::unpack,
};

/// The name of the volume in its archive.
pub const ROOT: &str = "volume";
