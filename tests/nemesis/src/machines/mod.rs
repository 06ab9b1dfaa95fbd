//! Simulated machines, each with a network link that can be impaired, a disk that can fill up or slow down, and a wall
//! clock that can jump.
//!
//! No privileges are needed (see [`namespaces`]). A machine is a network namespace with one `veth` device and a
//! size-limited `tmpfs`. An `LD_PRELOAD` library (`shim.c`) shifts the clock and delays fsync, because time namespaces
//! cover only the monotonic clocks and not every kernel has a delaying block device.

mod cgroups;
pub mod conditions;
pub mod disk;
pub mod namespaces;
mod processes;
pub mod rules;
pub mod switch;

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Write},
    net::Ipv4Addr,
    os::{fd::AsRawFd, unix::fs::FileExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use nix::{libc, mount::MsFlags};

use conditions::Conditions;
use namespaces::Network;
use switch::{Port, Switch};

/// The switch port of the clients, which run in the network namespace of the thread that created the machines.
pub const CLIENTS: Port = 100;
/// The prefix of all MAC addresses. The last byte is the switch port.
const MAC_PREFIX: [u8; 5] = [2, 0, 0, 0, 0];
/// Jumbo frames, because the switch's cost is per frame.
const MTU: usize = 8192;
/// Source of the `LD_PRELOAD` library.
const SHIM: &str = include_str!("shim.c");

/// A set of machines connected by a switch.
#[derive(Debug)]
pub struct Machines {
    switch: Switch,
    machines: Vec<Machine>,
}

/// A network namespace with its own disk and clock offset.
#[derive(Debug)]
pub struct Machine {
    port: Port,
    network: Network,
    disk: PathBuf,
    shim: PathBuf,
    control: File,
    control_path: PathBuf,
    conditions: Conditions,
}

impl Machines {
    /// Creates a machine for each switch port (1 to 99), with a disk of `disk_mb` megabytes under `dir`.
    ///
    /// # Errors
    /// Fails outside the sandbox ([`namespaces::inside`]), if `ip`, `nsenter` or `cc` is missing, or if the kernel
    /// lacks `veth`, packet sockets or `tmpfs`.
    pub fn new(dir: &Path, ports: &[Port], disk_mb: u32) -> io::Result<Self> {
        let shim = compile_shim(dir)?;
        let mut networks = vec![(CLIENTS, Network::own()?)];
        for port in ports {
            networks.push((*port, Network::new()?));
        }
        let switch = Switch::start(wire(&networks)?);
        let make = |(port, network)| Machine::new(dir, port, network, &shim, disk_mb);
        let machines = networks.into_iter().skip(1).map(make).collect::<io::Result<_>>()?;
        Ok(Self { switch, machines })
    }

    /// The switch's rules for dropping and delaying frames.
    pub fn rules(&self) -> &rules::Rules {
        self.switch.rules()
    }

    /// The switch's first fatal error, if any.
    pub fn failure(&self) -> Option<String> {
        self.switch.failure()
    }

    /// The machine on a switch port.
    ///
    /// # Panics
    /// Panics if no machine has that port.
    pub fn at(&self, port: Port) -> &Machine {
        self.machines.iter().find(|machine| machine.port == port).expect("a machine was created for the port")
    }
}

/// The IP of the machine on a switch port.
pub fn address(port: Port) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, port)
}

impl Machine {
    fn new(dir: &Path, port: Port, network: Network, shim: &Path, disk_mb: u32) -> io::Result<Self> {
        let disk = dir.join(format!("disk-{port}"));
        fs::create_dir(&disk)?;
        let size = format!("size={disk_mb}m");
        nix::mount::mount(Some("none"), &disk, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()))?;
        let control_path = dir.join(format!("control-{port}"));
        let control = File::options().read(true).write(true).create(true).truncate(true).open(&control_path)?;
        control.write_all_at(&[0; 24], 0)?;
        Ok(Self {
            port,
            network,
            disk,
            shim: shim.to_owned(),
            control,
            control_path,
            conditions: Conditions::default(),
        })
    }

    /// The machine's switch port.
    pub fn port(&self) -> Port {
        self.port
    }

    /// The machine's network namespace.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// The mount point of the machine's `tmpfs`.
    pub fn disk(&self) -> &Path {
        &self.disk
    }

    /// Builds a command that runs in the machine's network namespace with the shim preloaded.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.network.command(program);
        command.env("LD_PRELOAD", &self.shim).env("NEMESIS_CONTROL", &self.control_path);
        command
    }

    /// Sets the wall clock's offset from real time. Running processes see it immediately.
    ///
    /// # Errors
    /// Fails if the control file cannot be written.
    pub fn shift_clock(&self, seconds: i64) -> io::Result<()> {
        self.control.write_all_at(&seconds.saturating_mul(1_000_000_000).to_ne_bytes(), 0)
    }

    /// Sets the latency added to each fsync.
    ///
    /// # Errors
    /// Fails if the control file cannot be written.
    pub fn slow_disk(&self, wait: Duration) -> io::Result<()> {
        self.control.write_all_at(&i64::try_from(wait.as_nanos()).unwrap_or(i64::MAX).to_ne_bytes(), 8)
    }

    /// Blocks every fsync, or lets the blocked ones continue.
    ///
    /// # Errors
    /// Fails if the control file cannot be written.
    pub fn hang_disk(&self, is_hung: bool) -> io::Result<()> {
        self.control.write_all_at(&i64::from(is_hung).to_ne_bytes(), 16)
    }

    /// The states that faults have put the machine in.
    pub fn conditions(&self) -> &Conditions {
        &self.conditions
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The mount disappears with the process anyway, but unmounting lets the directory be removed earlier.
        let _ = nix::mount::umount2(&self.disk, nix::mount::MntFlags::MNT_DETACH);
    }
}

fn compile_shim(dir: &Path) -> io::Result<PathBuf> {
    let source = dir.join("shim.c");
    let library = dir.join("shim.so");
    fs::write(&source, SHIM)?;
    let mut compile = Command::new("cc");
    compile.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library).arg(&source).arg("-ldl");
    run_checked(&mut compile, "cc, a C compiler (Debian: gcc)", "")?;
    Ok(library)
}

/// Connects each network to a new namespace for the switch with a `veth` pair. Returns a packet socket per port.
fn wire(networks: &[(Port, Network)]) -> io::Result<Vec<(Port, std::os::fd::OwnedFd)>> {
    let hub = Network::new()?;
    let mut outer = String::new();
    for (port, _) in networks {
        let near = format!("near{port}");
        let far = format!("far{port}");
        outer +=
            &format!("link add {far} mtu {MTU} type veth peer name {near} mtu {MTU} address {}\n", mac_address(*port));
        outer += &format!("link set {far} arp off addrgenmode none up\n");
    }

    ip(&hub, &outer)?;
    thread::scope(|scope| {
        let opener = scope.spawn(|| {
            hub.enter()?;
            networks
                .iter()
                .map(|(port, _)| {
                    disable_offloads(&format!("near{port}"))?;
                    Ok((*port, switch::socket_on(&format!("far{port}"))?))
                })
                .collect::<io::Result<Vec<_>>>()
        });
        let sockets = opener.join().expect("the thread does not panic")?;

        for (port, network) in networks {
            ip(&hub, &format!("link set near{port} netns {}\n", network.path()))?;
            let mut inner = format!(
                "link set lo up\nlink set near{port} name eth0\naddr add {}/24 dev eth0\nlink set eth0 addrgenmode none up\n",
                address(*port)
            );
            for (other, _) in networks.iter().filter(|(other, _)| other != port) {
                let at = address(*other);
                let mac = mac_address(*other);
                inner += &format!("neigh replace {at} lladdr {mac} dev eth0 nud permanent\n");
            }
            ip(network, &inner)?;
        }

        Ok(sockets)
    })
}

fn mac_address(port: Port) -> String {
    let mut bytes = MAC_PREFIX.to_vec();
    bytes.push(port);
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

/// Runs `ip -batch` commands in a network namespace.
fn ip(network: &Network, lines: &str) -> io::Result<()> {
    run_checked(network.command("ip").args(["-batch", "-"]), "ip (Debian: iproute2)", lines)
}

fn run_checked(command: &mut Command, program: &str, input: &str) -> io::Result<()> {
    let missing = |error: io::Error| io::Error::new(error.kind(), format!("failed to run {program}: {error}"));
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(missing)?;
    child.stdin.take().expect("piped").write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program}: {}\n{input}", stderr.trim())))
}

/// Disables checksum and segmentation offload on a device in this thread's network namespace, so that the switch
/// receives frames with valid checksums that fit the MTU.
fn disable_offloads(device: &str) -> io::Result<()> {
    #[repr(C)]
    struct Value {
        command: u32,
        data: u32,
    }
    const SET_TX_CHECKSUM: u32 = 0x17;
    const SET_TSO: u32 = 0x1f;
    const SET_GSO: u32 = 0x24;

    let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
    for command in [SET_TX_CHECKSUM, SET_TSO, SET_GSO] {
        let mut value = Value { command, data: 0 };
        let mut name = [0; libc::IFNAMSIZ];
        for (to, from) in name.iter_mut().zip(device.bytes().take(libc::IFNAMSIZ - 1)) {
            *to = libc::c_char::from_ne_bytes([from]);
        }

        let data = libc::__c_anonymous_ifr_ifru { ifru_data: (&raw mut value).cast() };
        let request = libc::ifreq { ifr_name: name, ifr_ifru: data };
        // SAFETY: SIOCETHTOOL reads the name, which ends in 0, and reads and writes the value that the request points to;
        // both live until the call returns.
        let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw const request) };
        if result != 0 {
            let error = io::Error::last_os_error();
            return Err(io::Error::new(error.kind(), format!("failed to disable offloads on {device}: {error}")));
        }
    }

    Ok(())
}
