//! Character devices in Wasm guests, with pseudo-terminals as serial ports.

use std::{fs, os::unix::fs::symlink};

use rustix::{
    fs::{CWD, FileType, Mode, makedev, mknodat},
    termios::{ControlModes, LocalModes},
};
use test_support::{Pty, require_root};

use super::*;

const PORT: &str = "/dev/ttyUSB0";
const SERIAL: &str = "coracle.dev/serial";
const COMMANDS: [&str; 2] = ["probe-p1", "probe"];

fn device(host: impl AsRef<Path>, container: &str, permissions: &str) -> v1::Device {
    v1::Device {
        host_path: host.as_ref().to_string_lossy().into_owned(),
        container_path: container.to_owned(),
        permissions: permissions.to_owned(),
    }
}

fn mount(host: impl AsRef<Path>, container: &str, readonly: bool) -> v1::Mount {
    v1::Mount {
        host_path: host.as_ref().to_string_lossy().into_owned(),
        container_path: container.to_owned(),
        readonly,
        ..Default::default()
    }
}

/// Returns a container that has `host` as its [`PORT`].
async fn with_port(node: &Node, guest: &str, args: &[&str], host: &Path) -> v1::ContainerConfig {
    v1::ContainerConfig { devices: vec![device(host, PORT, "rw")], ..container(guest, &node.image(guest).await, args) }
}

async fn annotated_sandbox(node: &Node, name: &str, key: &str, value: &str) -> String {
    let mut config = node.sandbox_config(name);
    config.annotations.insert(key.to_owned(), value.to_owned());
    node.run_sandbox(config).await.expect("a sandbox")
}

/// Waits for `count` lines in the log, and returns them without their stream.
async fn output(node: &Node, id: &str, count: usize) -> Vec<String> {
    until("the output", || async {
        let status = node.status(id).await.expect("a status");
        let lines: Vec<_> =
            node.log(&status).iter().map(|line| line.trim_start_matches("stdout ").to_owned()).collect();
        assert!(lines.len() >= count || status.state() != ContainerState::ContainerExited, "{lines:?}");
        (lines.len() >= count).then_some(lines)
    })
    .await
}

/// Waits until a worker has the terminal open, or all have closed it.
async fn wait_until_open(node: &Node, pty: &Pty, is_open: bool) {
    until("the descriptors", || async {
        (node.open_files_of_workers().iter().any(|file| *file == pty.path()) == is_open).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_exchanges_lines_until_the_device_is_unplugged() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("echo").await;

    for guest in ["probe-p1", "probe", "probe-p3"] {
        let pty = Pty::open();
        let id = node.run(&sandbox, with_port(&node, guest, &["echo-device", PORT], pty.path()).await).await;
        assert_eq!(output(&node, &id, 1).await, ["opened"], "{guest}");

        for line in ["one", "two"] {
            pty.write_line(line);
            assert_eq!(pty.read_line(), format!("echo: {line}"), "{guest}");
        }
        drop(pty);

        assert_eq!(node.wait_for_exit(&id).await.exit_code, 1, "{guest}");
        let error = &output(&node, &id, 2).await[1];
        assert!(error.contains("I/O error") || error.ends_with("Io"), "{guest}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_polls_and_reopens_a_device_that_returns() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("watch").await;

    for guest in COMMANDS {
        let pty = Pty::open();
        let link = node.path(guest);
        symlink(pty.path(), &link).expect("a symlink");
        let config = container(guest, &node.image(guest).await, &["watch-device", PORT]);
        let id = node.run(&sandbox, v1::ContainerConfig { mounts: vec![mount(&link, PORT, false)], ..config }).await;

        assert_eq!(output(&node, &id, 1).await, ["readable: false"], "{guest}");
        pty.write_line("data");
        assert_eq!(output(&node, &id, 3).await[1..], ["readable: true", "data"], "{guest}");

        fs::remove_file(&link).expect("remove the symlink");
        drop(pty);
        // WASI's `EIO`, and no end of file after it.
        assert_eq!(output(&node, &id, 5).await[3..], ["Err(Some(29))", "Err(Some(29))"], "{guest}");

        let pty = Pty::open();
        symlink(pty.path(), &link).expect("a symlink");
        pty.write_line("back");
        assert_eq!(pty.read_line(), "echo: back", "{guest}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_a_container_cancels_its_read_or_write() {
    let node = Node::start().await;
    let read: &[&str] = &["echo-device", PORT];
    let write: &[&str] = &["flood-device", PORT, "100000"];

    let cases = [("probe-p1", read), ("probe", read), ("probe-p3", read), ("probe-p1", write), ("probe", write)];
    for (index, (guest, args)) in cases.into_iter().enumerate() {
        let pty = Pty::open();
        let (sandbox, _) = node.sandbox(&format!("blocked-{index}")).await;
        let id = node.run(&sandbox, with_port(&node, guest, args, pty.path()).await).await;
        if args == read {
            output(&node, &id, 1).await;
        } else {
            // More than the terminal buffers, so the write has waited and continued.
            (0..20_000).for_each(|number| assert_eq!(pty.read_line(), number.to_string(), "{guest}"));
        }
        wait_until_open(&node, &pty, true).await;

        tokio::time::timeout(DEADLINE, node.stop(&id, 600)).await.expect("the guest stops at once");

        wait_until_open(&node, &pty, false).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_timeout_cancels_a_read() {
    let node = Node::start().await;
    let pty = Pty::open();
    let sandbox = annotated_sandbox(&node, "web", pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "1").await;
    let ip = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;
    node.run(&sandbox, with_port(&node, "probe-http", &[], pty.path()).await).await;

    let response = get(SocketAddr::new(ip.parse().expect("an IP"), 8080), "/line/dev/ttyUSB0").await;

    assert_eq!(response.map(|(status, _)| status), Some(504));
    wait_until_open(&node, &pty, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_has_only_the_given_devices_and_permissions() {
    let node = Node::start().await;
    let pty = Pty::open();
    let other = pty.path().to_str().expect("UTF-8");
    let message = node.path("message");
    fs::write(&message, "").expect("a file");

    for guest in COMMANDS {
        let image = node.image(guest).await;
        let (sandbox, _) = node.sandbox(guest).await;
        let run = async |name: &str, args: &[&str]| {
            let config = v1::ContainerConfig {
                devices: vec![device("/dev/zero", "/dev/in", "rm"), device("/dev/zero", "/dev/bus/out", "w")],
                mounts: vec![
                    mount("/dev/zero", "/both", false),
                    mount("/dev/null", "/dev/empty", true),
                    mount(&message, "/dev/termination-log", false),
                ],
                ..container(name, &image, args)
            };
            let status = node.run_to_completion(&sandbox, config).await;
            output(&node, &status.id, 0).await
        };

        let args = ["try-devices", "/dev/in", "/dev/bus/out", "/dev/bus/../../both", "/dev/empty", other];
        let expected = [
            "/dev/in Ok(true) Ok(2) Err(PermissionDenied)".to_owned(),
            "/dev/bus/out Ok(true) Err(PermissionDenied) Ok(1)".to_owned(),
            "/dev/bus/../../both Ok(true) Ok(2) Ok(1)".to_owned(),
            "/dev/empty Ok(true) Ok(0) Err(PermissionDenied)".to_owned(),
            format!("{other} Err(NotFound) Err(NotFound) Err(NotFound)"),
        ];
        assert_eq!(run("try", &args).await, expected, "{guest}");
        let names = ["bus", "empty", "in", "null", "random", "termination-log", "urandom", "zero"];
        assert_eq!(run("list", &["ls", "/dev"]).await, names, "{guest}");
        let standard = run("standard", &["try-devices", "/dev/zero"]).await;
        assert_eq!(standard, ["/dev/zero Ok(true) Ok(2) Ok(1)"], "{guest}");

        run("say", &["write", "/dev/termination-log", guest]).await;
        assert_eq!(fs::read_to_string(&message).expect("a message"), guest);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_in_a_volume_open_only_as_given_devices() {
    require_root!();
    let node = Node::start().await;
    let volume = node.path("volume");
    fs::create_dir(&volume).expect("a directory");
    // The numbers of /dev/full, /dev/zero, and a block device in the range for local use, which has no driver.
    for (name, kind, number) in [
        ("full", FileType::CharacterDevice, makedev(1, 7)),
        ("zero", FileType::CharacterDevice, makedev(1, 5)),
        ("disk", FileType::BlockDevice, makedev(60, 0)),
        ("fifo", FileType::Fifo, 0),
    ] {
        mknodat(CWD, volume.join(name), kind, Mode::RUSR | Mode::WUSR, number).expect("a node");
    }

    for guest in COMMANDS {
        let image = node.image(guest).await;
        let (sandbox, _) = node.sandbox(guest).await;
        let config = |name: &str, args: &[&str]| v1::ContainerConfig {
            mounts: vec![mount(&volume, "/dev", false)],
            ..container(name, &image, args)
        };

        let none = config("none", &["try-devices", "/dev/full", "/dev/disk", "/dev/fifo"]);
        let status = node.run_to_completion(&sandbox, none).await;
        let expected = [
            "/dev/full Ok(true) Err(PermissionDenied) Err(PermissionDenied)",
            "/dev/disk Ok(false) Err(PermissionDenied) Err(PermissionDenied)",
            "/dev/fifo Ok(false) Err(Unsupported) Err(Unsupported)",
        ];
        assert_eq!(output(&node, &status.id, 0).await, expected, "{guest}");

        let devices = vec![device("/dev/full", "", "r"), device("/dev/zero", "", "r")];
        let given = v1::ContainerConfig { devices, ..config("given", &["try-devices", "/dev/full", "/dev/zero"]) };
        let status = node.run_to_completion(&sandbox, given).await;
        let expected = ["full", "zero"].map(|name| format!("/dev/{name} Ok(true) Ok(2) Err(PermissionDenied)"));
        assert_eq!(output(&node, &status.id, 0).await, expected, "{guest}");

        for (source, cause) in [("./full", "not a regular file"), ("disk", "only character devices")] {
            let mounts = vec![mount(volume.join(source), PORT, false)];
            let error = node.create(&sandbox, v1::ContainerConfig { mounts, ..config("mount", &[]) }).await;
            let error = error.expect_err(source);
            assert!(error.message().contains(cause), "{source}: {error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn terminal_gets_its_line_settings_in_raw_mode() {
    let node = Node::start().await;
    let pty = Pty::open();
    pty.configure(|settings| settings.local_modes |= LocalModes::ECHO | LocalModes::ICANON);
    let sandbox = annotated_sandbox(&node, "serial", SERIAL, "/dev/ttyUSB0=57600,8E2,rtscts").await;

    let id = node.run(&sandbox, with_port(&node, "probe", &["echo-device", PORT], pty.path()).await).await;
    output(&node, &id, 1).await;

    let settings = pty.settings();
    assert_eq!(settings.output_speed(), 57600);
    assert!(settings.control_modes.contains(ControlModes::CSTOPB | ControlModes::CRTSCTS | ControlModes::CLOCAL));
    pty.write_line("a\rb");
    assert_eq!(pty.read_line(), "echo: a\rb");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_devices_and_line_settings_are_rejected() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let file = node.path("file");
    fs::write(&file, "").expect("a file");

    let cases = [
        ("", device(node.path("none"), PORT, "rw"), "No such file"),
        ("", device(&file, PORT, "rw"), "only character devices"),
        ("", device("/dev/zero", PORT, "rx"), "permissions \"rx\""),
        ("", device("/dev/zero", "/dev/../x", "r"), "not an absolute path"),
        ("/dev/ttyUSB0=fast", device("/dev/zero", PORT, "r"), "coracle.dev/serial: \"/dev/ttyUSB0=fast\""),
        ("/dev/ttyS0=9600", device("/dev/zero", PORT, "r"), "container app has no device /dev/ttyS0"),
        ("/dev/ttyUSB0=9600", device("/dev/zero", PORT, "r"), "/dev/ttyUSB0 is not a terminal"),
    ];
    for (index, (annotation, device, cause)) in cases.into_iter().enumerate() {
        let sandbox = annotated_sandbox(&node, &format!("invalid-{index}"), SERIAL, annotation).await;
        let config = v1::ContainerConfig { devices: vec![device], ..container("app", &image, &[]) };

        let error = node.create(&sandbox, config).await.expect_err(cause);

        assert!(error.code() == Code::InvalidArgument && error.message().contains(cause), "{cause}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn http_container_resumes_with_unplugged_devices() {
    let key = encryption::Key::generate(&OsEntropy);
    let resume_key = encryption::Keyring::default().with(key);
    let node = Node::start_with(move |config| Config { resume_key: resume_key.clone(), ..config }).await;
    let pty = Pty::open();
    let link = node.path("by-id");
    symlink(pty.path(), &link).expect("a symlink");
    let sandbox = annotated_sandbox(&node, "web", SERIAL, "/dev/ttyUSB0=4800").await;
    let ip = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;
    let address = SocketAddr::new(ip.parse().expect("an IP"), 8080);
    let config = with_port(&node, "probe-http", &[], &link).await;
    let id =
        node.run(&sandbox, v1::ContainerConfig { mounts: vec![mount(&link, "/dev/mounted", true)], ..config }).await;

    fs::remove_file(&link).expect("remove the symlink");
    let node = node.crash().await;

    assert_eq!(node.status(&id).await.expect("a status").state(), ContainerState::ContainerRunning);
    assert_eq!(get(address, "/line/dev/ttyUSB0").await.map(|(status, _)| status), Some(404));

    let pty = Pty::open();
    symlink(pty.path(), &link).expect("a symlink");
    for path in ["/line/dev/ttyUSB0", "/line/dev/mounted"] {
        pty.write_line(path);
        assert_eq!(get(address, path).await, Some((200, path.to_owned())));
    }
    assert_eq!(pty.settings().output_speed(), 4800);
}
