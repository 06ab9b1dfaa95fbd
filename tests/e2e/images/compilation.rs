//! Nodes download the machine code of large binaries from the servers.

use std::{fs, io::Write, process::Stdio};

use super::create_pod;
use crate::{
    cluster::{Cluster, coracle},
    process::{assert_fails, succeeded},
    registry::digest,
};

/// Returns [`super::EMPTY_COMMAND`] with a custom section of 1 MiB, which starts with `variant`.
fn large_command(variant: u8) -> Vec<u8> {
    // The section's ID, its size in LEB128, and an empty name.
    let mut binary = [super::EMPTY_COMMAND, &[0, 0x80, 0x80, 0x40, 0, variant]].concat();
    binary.resize(binary.len() + (1 << 20) - 2, 0);
    binary
}

/// Pushes a binary to the cluster registry, and runs it on the node.
fn run(cluster: &Cluster, name: &str, binary: &[u8]) {
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join(format!("{name}.wasm"));
    fs::write(&file, binary).expect("write binary");
    let push = coracle().env("CORACLE_DATA_DIR", cluster.data()).args(["image", "push"]).arg(file).output();
    let (image, _) = succeeded(push.expect("run command"));

    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &create_pod(cluster, name, &image, "IfNotPresent", &[]));
}

/// Returns whether the node has downloaded the code of `binary`.
fn was_downloaded(cluster: &Cluster, binary: &[u8]) -> bool {
    let log = fs::read_to_string(cluster.data().join("agent/runtime/runtime.log")).expect("read log");
    let binary = digest(binary);
    log.lines().any(|line| line.contains("downloaded machine code") && line.contains(&binary))
}

#[test]
fn server_compiles_for_an_agent_unless_that_is_disabled() {
    let mut cluster = Cluster::split_with_environment(&["--wasm-max-memory", "64Mi"], &[("CORACLE_LOG", "info")]);
    run(&cluster, "remote", &large_command(1));
    assert!(was_downloaded(&cluster, &large_command(1)), "{}", cluster.last_logs());

    assert_fails(cluster.try_kubectl(&["get", "--raw", "/v2/_coracle/code/any"]), "only nodes may use this endpoint");

    cluster.stop_agent();
    cluster.add_arguments(&["--remote-compilation=false"]);
    cluster.start_agent();
    run(&cluster, "local", &large_command(2));
    assert!(!was_downloaded(&cluster, &large_command(2)));
}

#[test]
fn compiler_needs_only_an_input_and_an_output() {
    let dir = tempfile::tempdir().expect("create directory");
    let compile = |binary: &[u8]| {
        fs::write(dir.path().join("in"), binary).expect("write binary");
        coracle().current_dir(&dir).args(["runtime", "compile", "in", "out"]).output().expect("run command")
    };

    succeeded(compile(super::EMPTY_COMMAND));
    assert!(fs::read(dir.path().join("out")).expect("read code").starts_with(b"\x7fELF"));
    assert_eq!(compile(b"\0asm\x01\0\0\0\xff\xff").status.code(), Some(65));
}

#[test]
fn compiler_is_confined_before_it_reads_its_input() {
    let dir = tempfile::tempdir().expect("create directory");
    let mut command = coracle();
    command.current_dir(&dir).args(["runtime", "compile", "/dev/stdin", "out"]).stdin(Stdio::piped());
    let mut compiler = command.spawn().expect("run command");

    // The binary exceeds the pipe's capacity, so the compiler has started to read when this returns.
    compiler.stdin.as_mut().expect("a pipe").write_all(&large_command(1)).expect("write binary");
    let status = fs::read_to_string(format!("/proc/{}/status", compiler.id())).expect("read status");

    assert!(compiler.wait().expect("wait for the compiler").success());
    for line in ["CapPrm:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"] {
        assert!(status.contains(line), "no {line} in {status}");
    }
}

#[test]
fn node_of_a_server_compiles_for_itself() {
    let cluster = Cluster::up();
    run(&cluster, "app", &large_command(1));

    assert!(!cluster.data().join("server/code").exists());
}
