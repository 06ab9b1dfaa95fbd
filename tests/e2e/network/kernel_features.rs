//! Hosts whose kernel lacks features. A seccomp filter or a hidden device stands in for the missing code.

use std::{fs, mem::offset_of, panic::resume_unwind, thread};

use nix::libc::{self, BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, seccomp_data, sock_filter};

use super::lab::{Kind, Lab, PodSpec};
use crate::doctor::Report;

/// From now on, this thread and its children get the errors of Linux 5.11 without nfnetlink.
fn emulate_old_kernel() {
    let instruction = |code: u32, k: u32, jf: u8| sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset: usize| instruction(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0);
    let skip_unless = |value: u32, count: u8| instruction(BPF_JMP | BPF_JEQ | BPF_K, value, count);
    let fail = |errno: i32| instruction(BPF_RET | BPF_K, libc::SECCOMP_RET_ERRNO | errno as u32, 0);
    let argument = |index: usize| offset_of!(seccomp_data, args) + index * size_of::<u64>();

    let mut filter = [
        load(offset_of!(seccomp_data, nr)),
        skip_unless(libc::SYS_mount_setattr as u32, 1),
        fail(libc::ENOSYS),
        skip_unless(libc::SYS_socket as u32, 5),
        load(argument(0)),
        skip_unless(libc::AF_NETLINK as u32, 3),
        load(argument(2)),
        skip_unless(libc::NETLINK_NETFILTER as u32, 1),
        fail(libc::EPROTONOSUPPORT),
        instruction(BPF_RET | BPF_K, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel copies the program, which is valid during the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

fn error_of(lab: &Lab, arguments: &[&str]) -> String {
    let output = lab.coracle_command(0).args(arguments).arg("--data-dir").arg(lab.data(0)).output();
    let output = output.expect("run coracle");
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn wait_for_event(lab: &Lab, object: &str, text: &str) {
    let selector = format!("--field-selector=involvedObject.name={object}");
    lab.poll(|| {
        let events = lab.kubectl(&["get", "events", &selector, "--output=custom-columns=:.reason,:.message"]);
        if events.contains(text) { Ok(()) } else { Err(events) }
    });
}

#[test]
fn old_kernel_without_nftables_runs_wasm_pods_and_names_what_it_lacks() {
    test_support::require_root!();
    // The filter must not remain on a thread of the test harness.
    let test = thread::spawn(|| {
        let mut lab = Lab::new(1).expect("the test runs as root");
        emulate_old_kernel();
        let lacks_nftables = "the kernel lacks nftables (CONFIG_NF_TABLES, CONFIG_NF_TABLES_INET)";

        let error = error_of(&lab, &["up", "--datapath", "kernel"]);
        assert!(error.contains(lacks_nftables) && error.contains("--datapath userspace"), "{error}");

        lab.start(&[]);
        let log = fs::read_to_string(lab.log_path(0)).expect("read the log");
        assert!(log.contains(&format!("with the userspace datapath, because {lacks_nftables}")), "{log}");

        let mut linux = lab.pod_manifest(&PodSpec::new("linux", Kind::Linux, 0));
        lab.apply(&linux.to_string());
        linux["metadata"]["name"] = "host-network".into();
        linux["spec"]["hostNetwork"] = true.into();
        lab.apply(&linux.to_string());
        let pods = lab.start_pods(&[PodSpec::new("wasm", Kind::Wasm, 0)]);
        assert!(pods[0].ip.is_loopback());
        wait_for_event(&lab, "linux", "CONFIG_NFT_MASQ");
        wait_for_event(&lab, "host-network", "the kernel lacks mount_setattr; upgrade to Linux 5.12");

        let report = Report::of(lab.coracle_command(0), &lab.data(0));
        report.assert("datapath", "ok", "userspace");
        report.assert("kernel-network", "warn", lacks_nftables);
        report.assert("containers", "warn", "mount_setattr");

        lab.stop_node(0);
        let error = error_of(&lab, &["network", "migrate"]);
        assert!(error.contains(lacks_nftables), "{error}");
    });
    test.join().unwrap_or_else(|panic| resume_unwind(panic));
}

#[test]
fn missing_feature_is_rejected_for_a_new_cluster_and_reported_by_an_existing_one() {
    let Some(mut lab) = Lab::new(1) else { return };
    let hide_tun = Some("mount -t tmpfs tmpfs /dev/net".to_owned());
    let lacks_tun = "the kernel lacks /dev/net/tun (CONFIG_TUN)";

    lab.setup_script = hide_tun.clone();
    let error = error_of(&lab, &["up", "--network-backend", "tls"]);
    assert!(error.contains(lacks_tun), "{error}");

    lab.setup_script = None;
    lab.start(&["--network-backend", "tls"]);
    lab.stop_node(0);
    lab.setup_script = hide_tun;
    lab.start_node(0);

    wait_for_event(&lab, "n1", lacks_tun);
    Report::of(lab.coracle_command(0), &lab.data(0)).assert("kernel-network", "fail", "install the module tun");
}
