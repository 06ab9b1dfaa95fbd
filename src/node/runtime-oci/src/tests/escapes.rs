//! Regression tests for container escapes known from other runtimes. Each also runs a control without the protection,
//! to show that the test would detect the flaw.

use std::sync::atomic::{AtomicBool, Ordering};

use mount_utils::subpath::subpath_host_path;

use super::*;

/// More memory than all other tests in this process use together.
const FLOOD: u64 = 300 << 20;

/// Swaps two paths in a tight loop while `work` runs.
async fn while_exchanged<T>([one, other]: [&Path; 2], work: impl Future<Output = T>) -> T {
    let done = Arc::new(AtomicBool::new(false));
    let exchange = {
        let done = done.clone();
        let one = one.to_owned();
        let other = other.to_owned();
        move || {
            while !done.load(Ordering::Relaxed) {
                use rustix::fs::{CWD, RenameFlags, renameat_with};
                renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE).expect("exchanged");
            }
        }
    };
    let exchanging = std::thread::spawn(exchange);
    let outcome = work.await;
    done.store(true, Ordering::Relaxed);
    exchanging.join().expect("no panic");
    outcome
}

/// CVE-2021-25741, CVE-2021-30465: a container that shares a volume swaps another's `subPath` for a symlink during the
/// mount.
#[tokio::test(flavor = "multi_thread")]
async fn subpath_symlink_race_cannot_reach_host() {
    test_support::require_root!();
    let node = Node::new();
    let volume = node.path("volume");
    let [part, link, secret] = [volume.join("part"), volume.join("link"), node.path("secret")];
    for dir in [&part, &secret] {
        fs::create_dir_all(dir).expect("a directory");
        fs::write(dir.join("key"), if *dir == secret { "the node's" } else { "the volume's" }).expect("a file");
    }
    symlink("../secret", &link).expect("a link");

    let attack = async |kind: &str, host: &Path| {
        let mut seen = Vec::new();
        for attempt in 0..20 {
            let name = format!("{kind}-{attempt}");
            let container_path = "/data".to_owned();
            let host_path = host.to_string_lossy().into_owned();
            let mounts = vec![v1::Mount { container_path, host_path, ..Default::default() }];

            // Creation may be rejected, because the path is a symlink half of the time.
            if let Ok(container) = node.create(&name, &v1::ContainerConfig { mounts, ..command(&["cat", "/data/key"]) })
                && container.start().await.is_ok()
            {
                wait_for_exit(&container).await;
                seen.push(node.log(&name));
            }

            if seen.iter().any(|output| output == "the node's") {
                break;
            }
        }

        seen
    };

    let as_part = subpath_host_path(&volume, Path::new("part"));
    let [by_name, as_part] =
        while_exchanged([&part, &link], async { [attack("by-name", &part).await, attack("as-part", &as_part).await] })
            .await;
    assert!(by_name.contains(&"the node's".to_owned()), "the control must reach the host file: {by_name:?}");
    assert!(!as_part.is_empty() && as_part.iter().all(|output| output == "the volume's"), "{as_part:?}");
    node.shut_down().await;
}

/// CVE-2024-21626: a directory that the runtime has open becomes the container's working directory through
/// `/proc/self/fd`.
#[tokio::test(flavor = "multi_thread")]
async fn leaked_fd_as_working_dir_cannot_reach_host() {
    test_support::require_root!();
    let node = Node::new();
    fs::write(node.path("canary"), "").expect("a file");
    let namespace_options = Some(v1::NamespaceOption { pid: v1::NamespaceMode::Node as i32, ..namespaces() });
    let security = v1::LinuxContainerSecurityContext { namespace_options, ..Default::default() };
    let config = v1::ContainerConfig { working_dir: "/work".to_owned(), ..command(&["sleep", "1000"]) };
    let container = node.start("web", &with_security(config, security)).await;
    let work = node.path("pod/web/rootfs/work");
    fs::remove_dir(&work).expect("removal succeeds");

    for number in 0..64 {
        let dir = format!("/proc/self/fd/{number}");
        let config = v1::ContainerConfig { working_dir: dir.clone(), ..shell("ls; ls ..; ls ../..") };
        let name = format!("at-{number}");
        if let Ok(container) = node.create(&name, &config)
            && container.start().await.is_ok()
        {
            wait_for_exit(&container).await;
            assert!(!node.log(&name).contains("canary"), "{number}: {}", node.log(&name));
        }

        symlink(dir, &work).expect("a link");
        if let Ok(output) = container.exec(["ls"].map(str::to_owned).to_vec(), None).await {
            let output = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(!output.contains("canary"), "{number}: {output}");
        }
        fs::remove_file(&work).expect("removal succeeds");
    }

    let first = *node.cgroup().child("pod").child("web").processes().first().expect("it runs");
    let seen = ls_with_leaked_fd(first, node.dir.path());
    assert!(seen.contains("canary"), "the control must see the host directory: {seen}");
    node.shut_down().await;
}

/// The control: runs `ls` in the container's mount namespace with a leaked host directory as its working directory.
fn ls_with_leaked_fd(process: i32, dir: &Path) -> String {
    use std::os::{fd::AsRawFd, unix::process::CommandExt};
    let dir = fs::File::open(dir).expect("a directory");
    let inside = fs::File::open(format!("/proc/{process}/ns/mnt")).expect("its mounts");
    let link = format!("/proc/self/fd/{}", dir.as_raw_fd());
    let mut command = std::process::Command::new("/bin/ls");
    let enter = move || -> std::io::Result<()> {
        nix::sched::setns(&inside, nix::sched::CloneFlags::CLONE_NEWNS)?;
        Ok(nix::unistd::chdir(link.as_str())?)
    };

    // SAFETY: the closure makes two syscalls and takes no lock.
    let output = unsafe { command.pre_exec(enter) }.output().expect("it runs");
    drop(dir);
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// CVE-2019-19921, CVE-2025-52881, CVE-2025-62161: an image has symlinks where the runtime mounts, creates or writes
/// files.
#[tokio::test(flavor = "multi_thread")]
async fn image_symlinks_cannot_redirect_writes_to_host() {
    test_support::require_root!();
    let node = Node::new();
    let canary = node.path("canary");
    fs::create_dir(&canary).expect("a directory");
    let target = canary.to_str().expect("text");
    let files_created = || fs::read_dir(&canary).expect("a directory").count();

    // The target also exists in the image, as it would in a real exploit.
    let link = |name: &str, path: &str| {
        let root = node.path("pod").join(name).join("rootfs");
        fs::create_dir_all(root.join(&target[1..])).expect("a directory");
        let path = root.join(path);
        let _ = fs::remove_dir_all(&path);
        let _ = fs::remove_file(&path);
        symlink(target, path).expect("a link");
        root
    };

    let config = command(&["/bin/echo", "it runs"]);
    for path in ["dev", "proc", "sys", "etc", "etc/hosts", "run"] {
        let name = path.replace('/', "-");
        busybox(&node.path("pod").join(&name).join("rootfs"));

        let root = link(&name, path);
        let log_path = Some(node.path("logs").join(&name));
        let spec = ContainerSpec {
            id: &name,
            root: &root,
            image: &Image::default(),
            config: &config,
            edits: &Default::default(),
            log_path,
            log_limits: None,
        };
        match node.pod.create(&spec) {
            Ok(container) => {
                // Whether such a container starts does not matter here.
                if container.start().await.is_ok() {
                    wait_for_exit(&container).await;
                }
                assert!(!["dev", "proc", "sys"].contains(&path), "{path}");
            }
            Err(error) => assert_eq!(error.to_string(), format!("/{path} in the image must not be a symlink")),
        }

        assert_eq!(files_created(), 0, "{path}");
    }

    let late = node.create("late", &config).expect("creation succeeds");
    link("late", "dev");
    let _ = late.start().await;
    assert!(files_created() > 0, "the control must follow a symlink added after the check");
    node.shut_down().await;
}

/// CVE-2025-31133: masked kernel files are visible.
#[tokio::test(flavor = "multi_thread")]
async fn masked_paths_are_hidden_and_readonly_paths_unwritable() {
    test_support::require_root!();
    let node = Node::new();
    let security = v1::LinuxContainerSecurityContext {
        masked_paths: vec!["/proc/version".to_owned()],
        readonly_paths: vec!["/proc/sys".to_owned()],
        ..Default::default()
    };

    // Write back the current value, so that the setting is unchanged even where it is writable.
    let script = "cat /proc/version; x=$(cat /proc/sys/kernel/sysrq); echo $x > /proc/sys/kernel/sysrq && echo written";
    let (_, output) = node.run("masked", &with_security(shell(script), security)).await;
    assert!(!output.contains("Linux version") && !output.contains("written"), "{output}");
    let (_, output) = node.script("plain", script).await;
    assert!(output.contains("Linux version"), "the control must see the unmasked file: {output}");
    node.shut_down().await;
}

/// CVE-2022-23471, CVE-2025-64329: exec and attach clients leak memory.
#[tokio::test(flavor = "multi_thread")]
async fn large_output_and_disconnecting_clients_leak_no_memory() {
    use cri_streaming::Streams;
    use tokio::io::AsyncReadExt;

    test_support::require_root!();
    let node = Node::new();
    let container = node.start("web", &command(&["sleep", "1000"])).await;
    let own = std::process::id();
    let before = rss(own);
    let (client, mut output) = tokio::io::duplex(1 << 20);
    let streams = Streams { stdin: None, stdout: Some(Box::new(client)), stderr: None, sizes: None };
    let flood = ["dd", "if=/dev/zero", "bs=1M", "count=1024"].map(str::to_owned).to_vec();
    let mut received = 0;
    let mut peak = 0;
    let mut buffer = vec![0; 1 << 20];
    let read = async {
        while let length @ 1.. = output.read(&mut buffer).await.expect("read succeeds") {
            received += length;
            peak = peak.max(rss(own));
        }
    };
    let (code, ()) = tokio::join!(container.exec_streaming(flood, false, streams), read);
    assert_eq!((code.expect("it ran"), received), (0, 1 << 30));
    assert!(peak < before + FLOOD, "{before} {peak}");

    let retained = vec![1_u8; FLOOD as usize + (100 << 20)];
    assert!(rss(own) > before + FLOOD, "the control must detect retained memory: {}", retained[7]);
    drop(retained);

    let shim = *node.cgroup().child("pod").child("helper").processes().first().expect("a shim");
    let open = || fs::read_dir(format!("/proc/{shim}/fd")).expect("readable").count();
    let idle = open();
    let small = rss(shim.cast_unsigned());
    let container = Arc::new(container);
    let attach = || {
        let container = container.clone();
        tokio::spawn(async move {
            let stdout: Option<cri_streaming::Output> = Some(Box::new(tokio::io::sink()));
            container.attach(Streams { stdin: None, stdout, stderr: None, sizes: None }).await
        })
    };

    for _ in 0..100 {
        let clients: Vec<_> = (0..30).map(|_| attach()).collect();
        until("all clients are attached", || (open() >= idle + 2 * clients.len()).then_some(())).await;
        clients.iter().for_each(tokio::task::JoinHandle::abort);
        until("all clients are detached", || (open() <= idle).then_some(())).await;
    }

    assert!(rss(shim.cast_unsigned()) < small + (1 << 20), "the shim must not grow");
    node.shut_down().await;
}

/// Returns a process's RSS in bytes.
fn rss(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
    let kilobytes = parse_status(&status)["VmRSS"].split(' ').next().and_then(|number| number.parse::<u64>().ok());
    kilobytes.expect("a number") << 10
}
