//! A disk that cannot make durable what it took. A second try may succeed though the bytes are gone, so there is none.

use std::{fs, process::Command};

use super::{Servers, end_of};
use crate::cluster::start_and_wait;

/// Loaded before libc: syncs fail while the file `$BROKEN` is there.
const DISK: &str = r#"
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    if (access(getenv("BROKEN"), F_OK) != 0)
        return syscall(SYS_fdatasync, file);
    errno = EIO;
    return -1;
}
"#;

#[test]
fn it_ends_the_server_which_acknowledges_nothing_more_and_loses_nothing() {
    let mut servers = Servers::form(1);
    servers.kill(0);
    let [source, library, broken] = ["disk.c", "disk.so", "broken"].map(|name| servers.folder.path().join(name));
    fs::write(&source, DISK).expect("written");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("cc runs").success());
    let mut command = servers.command(0, None);
    command.env("LD_PRELOAD", &library).env("BROKEN", &broken);
    servers.processes[0] = Some(start_and_wait(command, &servers.log(0), "Coracle serves"));
    servers.kubectl(0, &["create", "configmap", "before"]).expect("taken");

    fs::write(&broken, "").expect("written");
    servers.kubectl(0, &["create", "configmap", "after"]).expect_err("it is not durable");
    assert_eq!(end_of(servers.processes[0].take().expect("it ran")).status.code(), Some(1), "{}", servers.logs());
    assert!(servers.logs().contains("Input/output error"), "{}", servers.logs());
    servers.start(0, None);
    servers.has_all(&["before".to_owned()]);
}
