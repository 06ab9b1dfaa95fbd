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

use ::runtime::{NetworkConfig, Plugins, PoolSize};
use clap::{Args, Subcommand, ValueEnum};
use component_base::{OsEntropy, SystemClock};
use fs_utils::disk_budget::DiskBudget;
use images::{Compiler, Registries, Registry};

use crate::{
    CliError,
    capacity::{self, SlotSize},
    context, shutdown,
};

/// The running executable, even if its file has since been replaced. This ensures that the compiler child produces code
/// that this process can load.
const SELF_EXE: &str = "/proc/self/exe";
/// The arguments that make this executable run as the Pod shim.
const SHIM_ARGUMENTS: [&str; 2] = ["runtime", "pods"];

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
    },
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
    /// Path of the socket on which kube-proxy hands off accepted connections
    #[arg(long, value_name = "SOCKET")]
    handoff_socket: Option<PathBuf>,
    /// Path of the socket on which the agent relays pulls to the cluster registry
    #[arg(long, value_name = "SOCKET")]
    registry_socket: Option<PathBuf>,
    /// CIDRs for Pod IPs, comma-separated, used until the kubelet sets them
    #[arg(long, value_name = "CIDR")]
    pod_cidr: Option<String>,
    /// How Pods are connected without CNI plugins
    #[arg(long, value_enum, default_value_t = Datapath::Userspace, conflicts_with = "network_plugin_dir")]
    datapath: Datapath,
    /// MTU of Pod links in the kernel datapath
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = clap::value_parser!(u32).range(68..=65535))]
    pod_mtu: u32,
    /// File descriptor to write one byte to once the sockets are listening
    #[arg(long, hide = true, value_name = "NUMBER", value_parser = clap::value_parser!(RawFd).range(3..))]
    ready_fd: Option<RawFd>,
    /// Image registries to access over plain HTTP, as HOST or HOST:PORT
    #[arg(long, value_name = "REGISTRY", value_delimiter = ',')]
    insecure_registry: Vec<String>,
    /// Additional CA certificate (PEM) to trust for image registries
    #[arg(long, value_name = "FILE")]
    registry_ca: Vec<PathBuf>,
    /// JSON file with per-registry settings (plainHttp, caFile, credentials)
    #[arg(long, value_name = "FILE")]
    registries: Option<PathBuf>,
    /// Mirrors, credentials and TLS settings of registries, in the format of k3s. Read for each pull, if it exists
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Never fall back to a registry for which --private-registry lists mirrors
    #[arg(long)]
    disable_default_registry_endpoint: bool,
    /// Directory of CNI plugin binaries. Enables CNI Pod networking
    #[arg(long, value_name = "DIR")]
    network_plugin_dir: Option<PathBuf>,
    /// Directory of CNI configuration files
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    network_plugin_conf_dir: PathBuf,
    /// Stop Linux containers on shutdown. By default they keep running and the next runtime adopts them
    #[arg(long)]
    end_containers: bool,
    /// Maximum number of concurrent Wasm instances. Defaults to what this host allows
    #[arg(long, value_name = "COUNT", value_parser = capacity::instances())]
    max_guests: Option<u32>,
    /// Maximum linear memory of a Wasm instance. Defaults to 4Gi, or less in a small address space
    #[arg(long, value_name = "QUANTITY", value_parser = SlotSize::parse)]
    max_guest_memory: Option<SlotSize>,
    /// The kubelet's eviction threshold for disk space. Images and guests' files leave more than this free
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    eviction_bytes: u64,
    /// The same as a share of the disk, in thousandths of a percent. The larger of the two applies
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    eviction_millipercent: u64,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Datapath {
    /// Pod IPs are local addresses of the node
    Userspace,
    /// Pod IPs are routed. Requires root, and the Coracle agent for Services and masquerading
    Kernel,
}

/// Runs the Pod shim and returns its exit code if the command line asks for it.
pub fn run_shim_if_requested(arguments: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    if !arguments.into_iter().skip(1).eq(SHIM_ARGUMENTS) {
        return None;
    }

    crate::allocator::enable_huge_pages();
    match ::runtime::run_shim_zygote(Arc::new(SystemClock)) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            context::print_error(&error);
            Some(ExitCode::FAILURE)
        }
    }
}

impl Runtime {
    pub(crate) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Serve(command) => context::block_on(command.run()),
            Self::Compile { input, output, memory_reservation } => {
                let code = images::compile_main(&input, &output, memory_reservation);
                // The exit code lets the caller distinguish an invalid module from a compiler failure.
                std::process::exit(code)
            }
        }
    }
}

impl Serve {
    async fn run(self) -> Result<(), CliError> {
        let registries = self.registries()?;
        let pool =
            PoolSize::choose(&capacity::host_limits(), self.max_guests, self.max_guest_memory.map(SlotSize::bytes))?;
        let network = match (self.network_plugin_dir, self.datapath) {
            (Some(bin_dir), _) => NetworkConfig::Plugins(Plugins::new(bin_dir, self.network_plugin_conf_dir)),
            (None, Datapath::Userspace) => NetworkConfig::Userspace,
            (None, Datapath::Kernel) => NetworkConfig::Kernel { mtu: self.pod_mtu },
        };
        let runtime = ::runtime::Runtime::open(::runtime::Config {
            // Absolute, because it is passed to shims, which have a different working directory.
            root: std::path::absolute(&self.root).unwrap_or(self.root),
            socket: self.socket,
            handoff_socket: self.handoff_socket,
            pod_cidr: self.pod_cidr,
            registries,
            compiler: Compiler::child(SELF_EXE.into()),
            shim_command: (SELF_EXE.into(), SHIM_ARGUMENTS.map(OsString::from).to_vec()),
            network,
            end_containers: self.end_containers,
            registry_idle_timeout: None,
            pool,
            disk_budget: DiskBudget {
                eviction_bytes: self.eviction_bytes,
                eviction_millipercent: self.eviction_millipercent,
            },
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
        })?;

        let shutdown = shutdown::listen()?;
        if let Some(fd) = self.ready_fd {
            notify_ready(fd)?;
        }

        Ok(runtime.serve(shutdown).await?)
    }

    fn registries(&self) -> Result<Registries, CliError> {
        let mut registries = match &self.registries {
            Some(path) => {
                let text = std::fs::read(path).map_err(CliError::file(path))?;
                serde_json::from_slice(&text)
                    .map_err(|error| CliError::Usage(format!("{}: {error}", path.display())))?
            }
            None => Registries::default(),
        };
        for host in &self.insecure_registry {
            registries.registries.entry(host.clone()).or_insert_with(Registry::default).plain_http = true;
        }

        registries.ca_files.extend(self.registry_ca.iter().cloned());
        registries.cluster_socket.clone_from(&self.registry_socket);
        registries.file.clone_from(&self.private_registry);
        registries.disable_default_endpoint = self.disable_default_registry_endpoint;
        Ok(registries)
    }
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
