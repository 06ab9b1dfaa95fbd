//! Everything about a single Pod: its desired state, its observed state, and the worker that reconciles them.

pub mod actions;
pub mod admission;
pub mod config;
pub mod dns;
mod env_file;
pub mod environment;
pub mod fields;
mod files;
mod hosts;
mod non_root;
pub mod objects;
pub mod observed_pod;
pub mod operations;
pub mod predicates;
pub mod preemption;
pub mod resize;
pub mod resources;
pub mod restart;
pub mod restart_rounds;
pub mod security_modules;
mod service_env;
pub mod start;
pub mod stop;
pub mod traits;
mod user_namespace;
pub mod worker;
mod workload;
