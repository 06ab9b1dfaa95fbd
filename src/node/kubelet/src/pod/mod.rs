//! Everything about a single Pod: its desired state, its observed state, and the worker that reconciles them.

pub mod actions;
pub mod admission;
pub mod config;
pub mod dns;
mod env_file;
pub mod environment;
mod files;
mod hosts;
pub mod image_volumes;
mod isolation;
mod non_root;
pub mod observed_pod;
pub mod operations;
pub mod predicates;
pub mod preemption;
pub mod records;
pub mod resize;
pub mod restart;
pub mod restart_rounds;
pub mod security_modules;
mod service_env;
pub mod start;
pub mod stop;
mod user_namespace;
pub mod worker;
mod workload;
