//! Errors of the Wasm runtime.

use std::{io, path::PathBuf};

use crate::filesystem::{MountError, devices::DeviceError};

/// A failure to start the runtime, or to create or start a container.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// wasmtime rejected the engine's configuration or could not reserve its pools.
    #[error("failed to start the WebAssembly engine: {0:#}")]
    Engine(wasmtime::Error),
    /// The host refused a new thread.
    #[error("failed to start a thread: {0}")]
    Thread(io::Error),
    /// The program cannot run on this host.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The container's file system could not be prepared.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A device cannot be given to the container.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A capability's configuration is invalid.
    #[error(transparent)]
    Capability(#[from] wasm_capabilities::ConfigError),
    /// A component of a Spin application cannot run.
    #[error("Spin component {id:?}: {source}")]
    SpinComponent {
        /// The component's ID in the manifest.
        id: String,
        /// The cause.
        source: SpinComponentError,
    },
    /// The selection of a Spin application's components is invalid.
    #[error("failed to apply SPIN_COMPONENTS_TO_RETAIN: {0}")]
    SpinSelection(spin_app::AppError),
    /// A Spin application's runtime configuration is unreadable or invalid.
    #[error("invalid {path}: {0}", path = spin_app::RUNTIME_CONFIG_PATH)]
    SpinRuntimeConfig(Box<dyn std::error::Error + Send + Sync>),
    /// An annotation has a value of the wrong type.
    #[error(transparent)]
    Annotation(#[from] pod_annotations::InvalidValue),
    /// An annotation or environment variable has an invalid value.
    #[error("{name}: {value:?} is not {expected}")]
    Setting {
        /// The annotation or variable.
        name: &'static str,
        /// Its value.
        value: String,
        /// The valid values, as a noun phrase.
        expected: &'static str,
    },
    /// The Pod's list of triggers is malformed.
    #[error(transparent)]
    TriggerList(spin_app::AppError),
    /// A message or cron trigger cannot run.
    #[error("{kind} trigger: {source}")]
    Trigger {
        /// The trigger's type.
        kind: &'static str,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Nothing would ever call the guest.
    #[error(
        "the component has no trigger; add one for its handler to the Pod annotation {}",
        pod_annotations::TRIGGERS
    )]
    NoTrigger,
    /// A task's Spin application has only handlers.
    #[error("the Spin application cannot run a task, because it has no command trigger")]
    NoSpinCommand,
    /// The image's layer of static assets is unreadable or corrupt.
    #[error("failed to load the static assets: {0}")]
    Assets(#[from] images::assets::IndexError),
    /// The HTTP listener could not be bound. The error names the address.
    #[error(transparent)]
    Listen(io::Error),
    /// The node runs its maximum number of instances.
    #[error("none of the node's {slots} WebAssembly instance slots is free for a command")]
    NoSlot {
        /// The maximum.
        slots: u32,
    },
    /// A container starts only once.
    #[error("the container has already been started")]
    AlreadyStarted,
}

impl RuntimeError {
    /// Returns whether the container can be created once the kubelet has written its deferred volumes.
    pub fn requires_volumes(&self) -> bool {
        matches!(
            self,
            Self::Mount(MountError::Deferred(_))
                | Self::SpinComponent { source: SpinComponentError::Mount(MountError::Deferred(_)), .. }
        )
    }
}

/// The reason why a component of a Spin application cannot run.
#[derive(Debug, thiserror::Error)]
pub enum SpinComponentError {
    /// The image does not match the application.
    #[error("the image has no code for it")]
    NoCode,
    /// Its program cannot run on this host.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Its file system could not be prepared.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A capability's configuration is invalid.
    #[error(transparent)]
    Capability(#[from] wasm_capabilities::ConfigError),
    /// An entry of `allowed_outbound_hosts` is invalid once its variables are substituted.
    #[error(transparent)]
    AllowedHosts(#[from] spin_app::AllowedHostsError),
    /// Its executor is `http`, which its program does not support.
    #[error(r#"it exports no HTTP handler; a CGI program needs executor = {{ type = "wagi" }}"#)]
    NoHttpHandler,
}

/// The reason why a program cannot run.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The compiled code is unreadable or corrupt, or exceeds a limit of the instance pool.
    #[error("failed to load {path}: {}", .cause.root_cause())]
    Code {
        /// The file with the compiled code.
        path: PathBuf,
        /// The cause.
        cause: wasmtime::Error,
    },
    /// An import or export does not have the type that the host expects.
    #[error("failed to link the program: {0:#}")]
    Link(wasmtime::Error),
    /// The program exports no entry point.
    #[error(
        "the program exports none of _start, wasi:cli/run, wasi:http/incoming-handler and wasi:http/handler; it exports {}. \
         To call a function of a core module, set the command to FILE#FUNCTION",
        list(.0)
    )]
    NoEntrypoint(Vec<String>),
    /// A command or a Wagi executor names an export that cannot be called.
    #[error("failed to call the export {name:?}: {reason}; the program exports {}", list(exports))]
    NamedExport {
        /// The requested export.
        name: String,
        /// The cause.
        reason: &'static str,
        /// The names that the program does export.
        exports: Vec<String>,
    },
    /// The entry point is from an interface version that was never stable.
    #[error("the program exports {export}, which is not supported; rebuild it with {toolchain}")]
    Obsolete {
        /// The export's name.
        export: String,
        /// Toolchain versions that target a supported interface.
        toolchain: &'static str,
    },
    /// A command was required.
    #[error("the program is an HTTP component, not a command")]
    NotACommand,
    /// A task's component has only handlers.
    #[error(
        "the component cannot run a task, because it does not export wasi:cli/run; if it is a JavaScript, Python or Go app, deploy it again"
    )]
    NoTaskExport,
}

fn list(exports: &[String]) -> String {
    if exports.is_empty() { "nothing".to_owned() } else { exports.join(", ") }
}
