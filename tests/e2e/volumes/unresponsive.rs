//! A volume whose file server has stopped responding.

use std::{
    fs,
    io::Write,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

use rustix::process::Signal;
use test_support::Process;

use super::{Unmounter, mounts_under};
use crate::{cluster::Cluster, host_resources::workers, http, manifest::Pod};

/// The size of tokio's pool of blocking threads.
const BLOCKING_THREADS: usize = 512;

fn serve(cluster: &Cluster, name: &str, volume: &Path) -> SocketAddr {
    cluster.apply(&Pod::http(name).data(format!("hostPath: {{path: {}}}", volume.display())));
    cluster.wait_for("condition=Ready", &format!("pod/{name}"));
    SocketAddr::new(cluster.field(&format!("pod/{name}"), ".status.podIP").parse().expect("valid address"), 8080)
}

#[test]
fn hung_file_server_does_not_block_the_files_of_other_wasm_pods() {
    test_support::require_root!();
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let [local, remote] = ["local", "remote"].map(|name| cluster.data().join(name));
    fs::create_dir(&local).and_then(|()| fs::create_dir(&remote)).expect("create directories");
    fs::write(local.join("x"), "data").expect("write file");

    let _mounts = Unmounter(remote.clone());
    // Killing the daemon on drop fails all pending operations.
    let server = Process::spawn(Command::new("bindfs").arg("-f").args([&local, &remote]));
    cluster.poll(|| (mounts_under(&remote) == 1).then_some(()).ok_or_else(|| "not mounted".to_owned()));
    let affected = ["a", "b", "c"].map(|name| serve(&cluster, name, &remote));
    let neighbour = serve(&cluster, "neighbour", &local);

    server.signal(Signal::STOP);
    let send = |address| {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.write_all(b"GET /cat/data/x HTTP/1.1\r\nhost: pod\r\n\r\n").expect("send request");
        stream
    };
    let requests: Vec<_> = affected.iter().cycle().take(BLOCKING_THREADS + 50).map(send).collect();
    cluster.poll(|| {
        let threads =
            |(pid, _): (u32, String)| fs::read_dir(format!("/proc/{pid}/task")).expect("list threads").count();
        match workers(cluster.data()).into_iter().map(threads).sum::<usize>() {
            threads if threads > BLOCKING_THREADS => Ok(()),
            threads => Err(format!("the workers have only {threads} threads")),
        }
    });
    for _ in 0..10 {
        assert_eq!(http::get(neighbour, "/cat/data/x").expect("get response").body, "data");
    }

    drop(requests);
    server.signal(Signal::CONT);
    assert_eq!(http::get_until_ok(affected[0], "/cat/data/x").0.body, "data");
}
