//! Spin applications: manifests, routes, triggers, variables, outbound rules and runtime configuration.
//!
//! ```text
//!   spin.toml (versions 1, 2) ──► App::from_manifest ─┐
//!                                                     ├─► App ──► App::to_locked
//!   locked JSON (versions 0, 1) ──► App::from_locked ─┘
//! ```
//!
//! An [`App`] is validated: every route targets a component that exists, and every template refers to a declared
//! variable. This crate does no I/O.

#![forbid(unsafe_code)]

mod allowed_hosts;
mod app;
mod cron;
mod dependency;
mod error;
mod event_trigger;
mod locked;
mod manifest;
mod retain;
mod route_match;
mod router;
mod runtime_config;
mod template;
mod trigger;
mod variables_provider;

pub use allowed_hosts::{AllowedHosts, AllowedHostsError, service_chaining_target};
pub use app::{App, Build, Component, Executor, FileMount, Source, Variable};
pub use cron::{CronError, CronSchedule, DayMatch};
pub use dependency::{Dependency, Permission, denied_import};
pub use error::AppError;
pub use event_trigger::{EventSource, EventTrigger, MqttSource};
pub use retain::COMPONENTS_TO_RETAIN;
pub use route_match::RouteMatch;
pub use router::{RouteTarget, Router};
pub use runtime_config::{ClientTls, KeyValueStore, LlmServer, RUNTIME_CONFIG_PATH, RuntimeConfig, SqliteDatabase};
pub use template::{Template, TemplateError};
pub use variables_provider::{AzureCloud, AzureKeyVaultConfig, VariablesProvider, VaultConfig};
