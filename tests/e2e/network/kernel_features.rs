//! Hosts whose kernel lacks features. A seccomp filter or a hidden device stands in for the missing code.

use std::{fs, mem::offset_of};

use nix::libc::{self, seccomp_data};

use super::lab::{Kind, Lab, PodSpec};
use crate::{
    doctor::Report,
    syscall_filter::{self, fail, load, skip_unless},
};

/// From now on, this thread and its children get the errors of Linux 5.11 without nfnetlink.
fn emulate_old_kernel() {
    let argument = |index: usize| offset_of!(seccomp_data, args) + index * size_of::<u64>();

    syscall_filter::install(vec![
        load(offset_of!(seccomp_data, nr)),
        skip_unless(libc::SYS_mount_setattr as u32, 1),
        fail(libc::ENOSYS),
        skip_unless(libc::SYS_socket as u32, 5),
        load(argument(0)),
        skip_unless(libc::AF_NETLINK as u32, 3),
        load(argument(2)),
        skip_unless(libc::NETLINK_NETFILTER as u32, 1),
        fail(libc::EPROTONOSUPPORT),
    ]);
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
    syscall_filter::on_own_thread(|| {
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
