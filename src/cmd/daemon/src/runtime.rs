//! `coracle runtime`: the container runtime process. The agent normally starts it and talks to it over CRI.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, Write},
    os::fd::{FromRawFd, RawFd},
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
};

use clap::{Args, Subcommand, ValueEnum};
use cli_base::{CliError, heading, output::print_error, shutdown};
use component_base::{OsEntropy, SystemClock, failpoint};
use fs_utils::disk_budget::DiskBudget;
use images::{Compiler, Registries};
use runtime::{NetworkConfig, Plugins, PoolSize};
use runtime_ipc::{NetworkPlugins, RuntimeConfig};
use wasm_compiler::Cranelift;

use crate::{
    DaemonError,
    executor::{block_on, install_crypto_provider},
    options::{
        capacity::{self, SlotSize},
        images::signature_keys,
    },
};

/// The running executable, even if its file has since been replaced. This ensures that the compiler child produces code
/// that this process can load.
const SELF_EXE: &str = "/proc/self/exe";
/// The arguments that make this executable run as the Pod shim.
const SHIM_ARGUMENTS: [&str; 2] = ["runtime", "pods"];
/// The arguments that make this executable run as a Wasm worker.
const WORKER_ARGUMENTS: [&str; 2] = ["runtime", "worker"];

/// Subcommands of `coracle runtime`.
#[derive(Debug, Subcommand)]
pub enum Runtime {
    /// Serve the CRI runtime and image services
    Serve(Box<Serve>),
    /// Compile a WebAssembly module or component to native code
    #[command(hide = true)]
    Compile {
        /// WebAssembly file to compile
        input: PathBuf,
        /// File to write the native code to
        output: PathBuf,
        /// Maximum size of a linear memory, in bytes
        #[arg(default_value_t = images::MEMORY_RESERVATION_MAX)]
        memory_reservation: u64,
        /// Cranelift's flags for the features of the CPU, comma-separated. Defaults to those of this host
        #[arg(long, value_name = "FLAGS")]
        cpu_features: Option<String>,
        /// Output to produce: split, whole, module, or the index of a module to extract
        #[arg(long, default_value_t = images::compile::Step::Whole)]
        step: images::compile::Step,
    },
    /// Compose a Spin component with its dependencies, from stdin to stdout
    #[command(hide = true)]
    Compose,
}

/// Arguments of `coracle runtime serve`.
#[derive(Debug, Args)]
pub struct Serve {
    /// Directory for the runtime's state and images
    #[arg(long, value_name = "DIR")]
    root: PathBuf,
    /// Path of the CRI socket
    #[arg(long, value_name = "SOCKET")]
    socket: PathBuf,
    /// Path of the socket on which the agent relays pulls to the cluster registry
    #[arg(long, value_name = "SOCKET")]
    registry_socket: Option<PathBuf>,
    /// File descriptor to write one byte to once the sockets are listening
    #[arg(long, hide = true, value_name = "NUMBER", value_parser = clap::value_parser!(RawFd).range(3..))]
    ready_fd: Option<RawFd>,
    /// Stop Linux containers on shutdown. By default they keep running and the next runtime adopts them
    #[arg(long)]
    end_containers: bool,
    /// Take over the listeners and containers of the runtime that is using --root
    #[arg(long, hide = true)]
    take_over: bool,
    /// All other settings, as the agent passes them
    #[arg(long, hide = true, value_name = "JSON", value_parser = parse_config, conflicts_with = "ConfigFlags")]
    config_json: Option<Box<RuntimeConfig>>,
    #[command(flatten)]
    flags: ConfigFlags,
}

// The flags for the fields of `RuntimeConfig`, for a runtime that is started without an agent. A new field can do
// without one.
#[derive(Debug, Args)]
struct ConfigFlags {
    /// CIDRs for Pod IPs, comma-separated, used until the kubelet sets them
    #[arg(long, value_name = "CIDR", help_heading = heading::NETWORKING)]
    pod_cidr: Option<String>,
    /// How Pods are connected without CNI plugins
    #[arg(long, value_enum, default_value_t = Datapath::Userspace, conflicts_with = "network_plugin_dir", help_heading = heading::NETWORKING)]
    datapath: Datapath,
    /// MTU of Pod links in the kernel datapath
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = clap::value_parser!(u32).range(68..=65535), help_heading = heading::NETWORKING)]
    pod_mtu: u32,
    /// Image registries to access over plain HTTP, as HOST or HOST:PORT
    #[arg(long, value_name = "REGISTRY", value_delimiter = ',', help_heading = heading::IMAGES)]
    insecure_registry: Vec<String>,
    /// Additional CA certificate (PEM) to trust for image registries
    #[arg(long, value_name = "FILE", help_heading = heading::IMAGES)]
    registry_ca: Vec<PathBuf>,
    /// JSON file with per-registry settings (plainHttp, caFile, credentials)
    #[arg(long, value_name = "FILE", help_heading = heading::IMAGES)]
    registries: Option<PathBuf>,
    /// Mirrors, credentials and TLS settings of registries, in the format of k3s. Read for each pull, if it exists
    #[arg(long, value_name = "FILE", help_heading = heading::IMAGES)]
    private_registry: Option<PathBuf>,
    /// Never fall back to a registry for which --private-registry lists mirrors
    #[arg(long, help_heading = heading::IMAGES)]
    disable_default_registry_endpoint: bool,
    /// Public key (PEM). If any is given, only images with a cosign signature by one of the keys are run
    #[arg(long, value_name = "FILE", help_heading = heading::IMAGES)]
    image_signature_key_file: Vec<PathBuf>,
    /// Directory of CNI plugin binaries. Enables CNI Pod networking
    #[arg(long, value_name = "DIR", help_heading = heading::NETWORKING)]
    network_plugin_dir: Option<PathBuf>,
    /// Directory of CNI configuration files
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d", help_heading = heading::NETWORKING)]
    network_plugin_conf_dir: PathBuf,
    /// Maximum number of concurrent Wasm instances. Defaults to what this host allows
    #[arg(long, value_name = "COUNT", value_parser = capacity::instances(), help_heading = heading::CAPACITY)]
    max_guests: Option<u32>,
    /// Maximum linear memory of a Wasm instance. Defaults to 4Gi, or less in a small address space
    #[arg(long, value_name = "QUANTITY", value_parser = SlotSize::parse, help_heading = heading::CAPACITY)]
    max_guest_memory: Option<SlotSize>,
    /// The kubelet's eviction threshold for disk space. Images and guests' files leave more than this free
    #[arg(long, value_name = "BYTES", default_value_t = 0, help_heading = heading::EVICTION)]
    eviction_bytes: u64,
    /// The same as a share of the disk, in thousandths of a percent. The larger of the two applies
    #[arg(long, value_name = "NUMBER", default_value_t = 0, help_heading = heading::EVICTION)]
    eviction_millipercent: u64,
}

impl From<ConfigFlags> for RuntimeConfig {
    fn from(flags: ConfigFlags) -> Self {
        let conf_dir = flags.network_plugin_conf_dir;
        Self {
            pod_cidr: flags.pod_cidr,
            kernel_pod_mtu: matches!(flags.datapath, Datapath::Kernel).then_some(flags.pod_mtu),
            network_plugins: flags.network_plugin_dir.map(|bin_dir| NetworkPlugins { bin_dir, conf_dir }),
            insecure_registries: flags.insecure_registry,
            registry_ca_files: flags.registry_ca,
            registries_file: flags.registries,
            private_registry_file: flags.private_registry,
            disable_default_registry_endpoint: flags.disable_default_registry_endpoint,
            image_signature_key_files: flags.image_signature_key_file,
            max_guests: flags.max_guests,
            max_guest_memory: flags.max_guest_memory.map(SlotSize::bytes),
            container_open_files: None,
            disk_budget: DiskBudget {
                eviction_bytes: flags.eviction_bytes,
                eviction_millipercent: flags.eviction_millipercent,
            },
        }
    }
}

fn parse_config(json: &str) -> serde_json::Result<Box<RuntimeConfig>> {
    serde_json::from_str(json)
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Datapath {
    /// Pod IPs are local addresses of the node
    Userspace,
    /// Pod IPs are routed. Requires root, and the Coracle agent for Services and masquerading
    Kernel,
}

/// Returns the compiler that runs as `coracle runtime compile`.
pub fn compiler() -> Compiler {
    Compiler { backend: &Cranelift, child: Some(SELF_EXE.into()) }
}

/// Runs the Pod shim or a Wasm worker and returns its exit code, if the command line asks for one.
pub fn run_child_if_requested(arguments: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let arguments = Vec::from_iter(arguments.into_iter().skip(1));
    if arguments == SHIM_ARGUMENTS {
        crate::allocator::enable_huge_pages();
        Some(exit_code(::runtime::run_shim_zygote(Arc::new(SystemClock))))
    } else if arguments == WORKER_ARGUMENTS {
        install_crypto_provider();
        let background = crate::allocator::purge_periodically();
        Some(exit_code(::runtime::run_worker(background, crate::allocator::collect_thread)))
    } else {
        None
    }
}

fn exit_code(result: Result<(), impl std::error::Error + 'static>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

impl Runtime {
    /// Runs the subcommand.
    pub fn run(self) -> Result<(), DaemonError> {
        match self {
            Self::Serve(command) => block_on(command.run()),
            Self::Compile { input, output, memory_reservation, cpu_features, step } => {
                let code =
                    images::compile_main(&Cranelift, step, input, output, memory_reservation, cpu_features.as_deref());
                // The exit code lets the caller distinguish an invalid module from a compiler failure.
                std::process::exit(code)
            }
            Self::Compose => std::process::exit(images::compose_main()),
        }
    }
}

impl Serve {
    async fn run(self) -> Result<(), DaemonError> {
        let config = self.config_json.map_or_else(|| self.flags.into(), |config| *config);
        let registries = Registries { cluster_socket: self.registry_socket, ..registries(&config)? };
        let signature_keys = signature_keys(&config.image_signature_key_files)?;
        let pool = PoolSize::choose(&capacity::host_limits(), config.max_guests, config.max_guest_memory)?;
        let network = match (config.network_plugins, config.kernel_pod_mtu) {
            (Some(NetworkPlugins { bin_dir, conf_dir }), _) => NetworkConfig::Plugins(Plugins::new(bin_dir, conf_dir)),
            (None, Some(mtu)) => NetworkConfig::Kernel { mtu },
            (None, None) => NetworkConfig::Userspace,
        };

        if self.take_over {
            ::runtime::take_over(&self.root)
                .map_err(|source| CliError::System { action: "take over from the running runtime", source })?;
        }

        fs_utils::repairs::store_in(&self.root);
        let resume_key = std::env::var(runtime_ipc::RESUME_KEY_VARIABLE).unwrap_or_default();
        let worker = failpoint::executable("worker").unwrap_or_else(|| SELF_EXE.into());
        let runtime = ::runtime::Runtime::open(::runtime::Config {
            // It is passed to shims and workers, which have other working directories and mounts.
            root: fs_utils::files::absolute_without_parents(&self.root).unwrap_or(self.root),
            socket: self.socket,
            pod_cidr: config.pod_cidr,
            registries,
            signature_keys,
            compiler: compiler(),
            shim_command: (SELF_EXE.into(), SHIM_ARGUMENTS.map(OsString::from).to_vec()),
            worker_command: (worker, WORKER_ARGUMENTS.map(OsString::from).to_vec()),
            cdi_dirs: ::runtime::CDI_SPEC_DIRS.map(PathBuf::from).to_vec(),
            container_open_files: config.container_open_files,
            network,
            end_containers: self.end_containers,
            resume_key: ::encryption::Keyring::decode(resume_key.as_bytes()).unwrap_or_default(),
            registry_idle_timeout: None,
            pool,
            disk_budget: config.disk_budget,
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
        })?;

        let shutdown = shutdown::listen()?;
        if let Some(fd) = self.ready_fd {
            notify_ready(fd)?;
        }

        Ok(runtime.serve(shutdown).await?)
    }
}

fn registries(config: &RuntimeConfig) -> Result<Registries, CliError> {
    let mut registries: Registries = match &config.registries_file {
        Some(path) => {
            let text = std::fs::read(path).map_err(CliError::file(path))?;
            serde_json::from_slice(&text).map_err(|error| CliError::file(path)(io::Error::other(error)))?
        }
        None => Registries::default(),
    };
    for host in &config.insecure_registries {
        registries.registries.entry(host.clone()).or_default().plain_http = true;
    }

    registries.ca_files.extend(config.registry_ca_files.iter().cloned());
    registries.file.clone_from(&config.private_registry_file);
    registries.disable_default_endpoint = config.disable_default_registry_endpoint;
    Ok(registries)
}

fn notify_ready(fd: RawFd) -> Result<(), CliError> {
    // SAFETY: the parent opened this descriptor for this purpose and passed it with `--ready-fd`. It is not a standard
    // stream, nothing else in this process uses it, and it is closed at the end of this function.
    let mut ready = unsafe { File::from_raw_fd(fd) };
    match ready.write_all(b"r") {
        // The agent that started this process has died. The next agent adopts the runtime.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result.map_err(|source| CliError::System { action: "report readiness", source }),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        serve: Serve,
    }

    fn parse(arguments: &[&str]) -> Result<Serve, clap::Error> {
        let required = ["serve", "--root=root", "--socket=cri.sock"];
        Ok(Command::try_parse_from(required.iter().chain(arguments))?.serve)
    }

    #[test]
    fn default_flags_are_the_default_config() {
        assert_eq!(RuntimeConfig::from(parse(&[]).unwrap().flags), RuntimeConfig::default());
    }

    #[test]
    fn config_of_flags_round_trips_through_json() {
        let flags = ["--datapath=kernel", "--pod-mtu=1400", "--registry-ca=ca.pem", "--max-guest-memory=1Gi"];
        let config = RuntimeConfig::from(parse(&flags).unwrap().flags);
        assert_eq!((config.kernel_pod_mtu, config.max_guest_memory), (Some(1400), Some(1 << 30)));

        let serve = parse(&["--end-containers", "--config-json", &serde_json::to_string(&config).unwrap()]).unwrap();

        assert_eq!(serve.config_json.as_deref(), Some(&config));
    }

    #[test]
    fn json_excludes_flags_and_unknown_fields() {
        assert!(parse(&["--config-json={}", "--max-guests=20"]).is_err());
        assert!(parse(&[r#"--config-json={"maxGuest":20}"#]).is_err());
    }
}
