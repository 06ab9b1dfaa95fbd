//! Utilities shared by the workspace's tests. Only the benchmarks have it as a regular dependency.
//!
//! - [`require_root!`], [`require_kernel!`], [`skip_unless!`] and [`skip!`] skip a test visibly, and fail it in CI.
//! - [`tool`] locates a program that `scripts/setup.sh` has fetched, and [`require_tool!`] skips a test without it.
//! - [`FakeRegistry`] is an in-memory OCI registry with fault injection.
//! - [`HostImage`] and [`base_images`] are stand-ins for public Linux images.
//! - [`RedisServer`], [`PostgresServer`], [`MariaDbServer`], [`MqttBroker`], [`NatsServer`], [`S3Server`] and [`VaultServer`] run
//!   real servers.
//! - [`RecordingServer`] serves fixed responses and records the requests.
//! - [`Process`] is a child process that is killed on drop.
//! - [`Pty`] is a pseudo-terminal that stands in for a serial port.
//! - [`enter_shared_mount_namespace`] gives a test binary shared mounts, as under systemd.
//! - [`SharedCode`] lets tests reuse the machine code of guests.
//! - [`Slot`] keeps the ports and CIDRs of concurrent test processes apart.
//! - [`network_policy`] generates NetworkPolicies and evaluates them with a reference model.

pub mod base_images;
mod brokers;
mod databases;
mod host_image;
mod mount_namespace;
pub mod network_policy;
mod process;
mod pty;
mod recording_server;
mod registry;
mod s3;
mod server_process;
mod shared_code;
mod skip;
mod slot;
mod tools;
mod vault;

pub use brokers::{MqttBroker, NatsServer, publish_mqtt};
pub use databases::{MariaDbServer, PostgresServer, RedisServer};
pub use host_image::HostImage;
pub use mount_namespace::enter_shared_mount_namespace;
pub use process::Process;
pub use pty::Pty;
pub use recording_server::RecordingServer;
pub use registry::FakeRegistry;
pub use s3::S3Server;
pub use shared_code::SharedCode;
pub use skip::{check_precondition, check_root, report_kernel_skip};
pub use slot::Slot;
pub use tools::{checkout, guest_file, has_tool, path_with_tools, tool};
pub use vault::VaultServer;
