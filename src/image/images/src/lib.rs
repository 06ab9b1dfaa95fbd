//! Pulls, verifies, stores and compiles images.
//!
//! ```text
//!   registry ──► pull ──┐                   ┌─► Wasm ──► compile ─────┐
//!                       ├─► layout ─► Store ┤                         ├─► Store::resolve ─► runtime
//!   file, archive ──► import                └─► Linux ─► layers ──────┘
//! ```
//!
//! [`layout`] recognizes the ways of packaging WebAssembly as an OCI artifact, and the store reduces each to a
//! [`WasmImage`]: a binary or Spin application, its files and its start-up configuration. Any other image is a Linux
//! image ([`linux`]): each layer is unpacked once, and overlayfs stacks the layers into a container's root file system
//! ([`Store::mount_root`]). [`package`] goes the other way, from local files to an artifact.
//!
//! Pulls arrive as CRI `PullImage` calls. The kubelet collects credentials from pull secrets and credential providers, and
//! tries each in a call of its own. An import names a file on the node. The CLI sends imports to the runtime, and so does the
//! kubelet for its archive directory.
//!
//! [`blobs`] is the content-addressed store and never exposes a partial file. [`compile`] compiles Wasm binaries in a
//! low-priority child process, on this node or on a server. Only that child's output is ever loaded as machine code.
//!
//! The store and its users need Linux. The other modules also build for macOS and Windows, where the CLI packages and pushes images.

// Some items serve only the Linux modules.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

#[cfg(target_os = "linux")]
mod anonymous_volumes;
mod archive;
pub mod assets;
mod base;
pub mod blobs;
pub mod cluster;
#[cfg(target_os = "linux")]
pub mod compile;
pub mod entry_point;
mod error;
mod files;
mod image_config;
mod image_root;
mod inspect;
#[cfg(target_os = "linux")]
mod layers;
pub mod layout;
pub mod linux;
#[cfg(target_os = "linux")]
mod overlay;
pub mod package;
#[cfg(target_os = "linux")]
mod pull;
mod record;
pub mod registries;
#[cfg(target_os = "linux")]
mod root;
mod signatures;
mod spin;
#[cfg(target_os = "linux")]
mod store;
mod tar_reader;
#[cfg(test)]
mod testing;
mod transport;
#[cfg(target_os = "linux")]
mod wasm;
#[cfg(target_os = "linux")]
mod wasm_layers;

pub use archive::{ArchiveError, ExtractedArchive};
pub use base::RemoteImage;
pub use error::ImageError;
pub use inspect::{InspectError, Interface, Kind, inspect};
pub use layout::Format;
pub use linux::{LinuxConfig, LinuxImage, LinuxRecord};
pub use record::{AssetsRecord, ImageRecord, Layout};
pub use registries::{Credentials, InvalidAuth, Registries, Registry};
pub use signatures::{Signature, SignatureError};
pub use spin::{ContentError, RemoteSources, SpinError, user_cache_dir};
pub use wasm_binary::backend::MEMORY_RESERVATION_MAX;

#[cfg(target_os = "linux")]
pub use self::{
    anonymous_volumes::AnonymousVolume,
    compile::{Compiler, compile_main},
    pull::Phase,
    root::IdMapping,
    spin::compose_main,
    store::{Config, ResolvedImage, Store, UsableImage},
    wasm::{Entry, Modules, Program, SpinComponent, SpinImage, WasmImage},
};
