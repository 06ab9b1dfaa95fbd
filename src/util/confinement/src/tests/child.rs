//! The child's side. It confines itself, prints its layers, and responds to each line `OPERATION ARGUMENT` with an errno.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    os::unix::{
        fs::PermissionsExt,
        net::{UnixDatagram, UnixStream},
    },
    path::Path,
    process::{Command, Stdio},
    thread,
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path};
use nix::{
    errno::Errno,
    libc,
    sched::{CloneFlags, unshare},
    unistd::{Gid, Uid, setgid, setuid},
};
use rustix::{
    fs::{CWD, FileType, MemfdFlags, Mode, OFlags, makedev, memfd_create, mknodat},
    net::{AddressFamily, SocketType},
    process::{DumpableBehavior, Pid, set_dumpable_behavior, test_kill_process},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
};

use crate::{Layers, PathRules, Worker, confine_compiler};

/// The variable with the profile: `worker`, `compiler`, `none`, or `probe` for [`Layers::probe`].
pub const PROFILE: &str = "CORACLE_TEST_PROFILE";
/// The variable with the directory of [`super::Files`]. If it is set, the child runs as `nobody`.
pub const ROOTLESS: &str = "CORACLE_TEST_ROOTLESS";
const NOBODY: u32 = 65534;

pub fn run(profile: &str) {
    let mut rootless = PathRules::default();
    if let Some(dir) = env::var_os(ROOTLESS) {
        setgid(Gid::from_raw(NOBODY)).and_then(|()| setuid(Uid::from_raw(NOBODY))).expect("change the user");
        // As after exec.
        set_dumpable_behavior(DumpableBehavior::Dumpable).expect("become dumpable");
        rootless.read_only.push(Path::new(&dir).join("code"));
        rootless.read_write.push(Path::new(&dir).join("volume"));
    }

    let layers = match profile {
        "worker" => Worker { rootless, ..Worker::default() }.apply(),
        "compiler" => confine_compiler().map(|()| Layers::default()),
        "probe" => Layers::probe(),
        _ => Ok(Layers::default()),
    };
    respond(&layers.map_or_else(|error| error.to_string(), |layers| layers.to_string()));

    for line in io::stdin().lines().map_while(Result::ok) {
        let (operation, argument) = line.split_once(' ').expect("an argument");
        let code = perform(operation, argument).map_or_else(|error| error.raw_os_error().unwrap_or(libc::EIO), |()| 0);
        respond(&code.to_string());
    }
}

fn respond(line: &str) {
    writeln!(io::stdout(), "{line}").expect("respond");
}

fn perform(operation: &str, argument: &str) -> io::Result<()> {
    let pid = || argument.parse::<i32>().expect("a PID");
    match operation {
        "stat" => fs::metadata(argument).map(drop),
        "read" => fs::read(argument).map(drop),
        "write" => fs::write(argument, "changed"),
        "chmod" => fs::set_permissions(argument, fs::Permissions::from_mode(0o777)),
        "mknod" => Ok(mknodat(CWD, argument, FileType::CharacterDevice, Mode::RWXU, makedev(1, 3))?),
        "connect" => UnixStream::connect(argument).map(drop),
        "datagram-pair" => UnixDatagram::pair().map(drop),
        "udp" => std::net::UdpSocket::bind("127.0.0.1:0").map(drop),
        "netlink" => Ok(rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None).map(drop)?),
        "unshare" => Ok(unshare(CloneFlags::CLONE_NEWUTS)?),
        "spawn" => Command::new("/proc/self/exe").stdin(Stdio::null()).stdout(Stdio::null()).status().map(drop),
        "fork" => {
            // SAFETY: the new process exits at once.
            if Errno::result(unsafe { libc::fork() })? == 0 {
                // SAFETY: this takes no pointers.
                unsafe { libc::_exit(0) }
            }
            Ok(())
        }
        "signal" => Ok(test_kill_process(Pid::from_raw(pid()).expect("a PID"))?),
        // SAFETY: the argument is an integer.
        "set-owner" => Ok(Errno::result(unsafe { libc::fcntl(libc::STDIN_FILENO, libc::F_SETOWN, pid()) }).map(drop)?),
        // SAFETY: this request ignores the address, and has no options.
        "trace" => Ok(Errno::result(unsafe { libc::ptrace(libc::PTRACE_SEIZE, pid(), 0_usize, 0_usize) }).map(drop)?),
        "thread" => {
            let thread = thread::Builder::new().name("test".to_owned()).spawn(|| vec![1_u8; 8 << 20])?;
            thread.join().expect("no panic");
            Ok(())
        }
        "use-files" => use_files(Path::new(argument)),
        "use-network" => tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(use_network()),
        _ => panic!("unknown operation {operation}"),
    }
}

/// The file operations that the Wasm runtime relies on.
fn use_files(dir: &Path) -> io::Result<()> {
    let subdirectory = ConfinedDir::open(dir, Symlinks::Beneath)?.create_dir_all("a/b".as_ref(), 0o755)?;
    let file = proc_fd_path(&subdirectory).join("file");
    fs::copy(dir.join("file"), &file)?;
    fs::rename(&file, dir.join("renamed"))?;
    fs::hard_link(dir.join("renamed"), &file)?;
    File::open(&file)?.lock()?;
    mknodat(CWD, dir.join("a/socket"), FileType::Socket, Mode::RUSR, 0)?;
    fs::remove_dir_all(dir.join("a"))?;

    memfd_create("memory", MemfdFlags::CLOEXEC)?;
    rustix::fs::open("/dev/urandom", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    fs::read("/proc/self/status")?;
    fs::read("/proc/meminfo")?;
    fs::read_dir("/proc/self/fd")?;
    Ok(())
}

async fn use_network() -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut client = TcpStream::connect(listener.local_addr()?).await?;
    client.write_u8(1).await?;
    listener.accept().await?.0.read_u8().await?;

    UdpSocket::bind("127.0.0.1:0").await?;
    tokio::net::UnixStream::pair()?;
    Ok(())
}
