//! How a server's process ends: when it is told to, and when its disk cannot make durable what it took.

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

/// Stands for RocksDB's statics, whose destructors abort the process only where another thread is closing the database just then.
const STATICS: &str = r"
#include <stdlib.h>
__attribute__((destructor)) static void destroy(void) { abort(); }
";

/// A server that has loaded this C before all else. `$BROKEN` is the file `broken` in its folder.
fn server_with(code: &str) -> Servers {
    let mut servers = Servers::form(1);
    servers.kill(0);
    let [source, library, broken] = ["code.c", "code.so", "broken"].map(|name| servers.folder.path().join(name));
    fs::write(&source, code).expect("written");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("cc runs").success());
    let mut command = servers.command(0, None);
    command.env("LD_PRELOAD", &library).env("BROKEN", &broken);
    servers.processes[0] = Some(start_and_wait(command, &servers.log(0), "Coracle serves"));
    servers
}

/// Found by the power cuts.
#[test]
fn a_server_that_is_told_to_end_destroys_nothing_that_its_threads_may_still_use() {
    let mut servers = server_with(STATICS);
    servers.kubectl(0, &["create", "configmap", "before"]).expect("taken");
    servers.signal(0, "-TERM");
    assert_eq!(end_of(servers.processes[0].take().expect("it ran")).status.code(), Some(0), "{}", servers.logs());
}

/// A second try may succeed though the bytes are gone, so there is none.
#[test]
fn a_failed_sync_ends_the_server_which_acknowledges_nothing_more_and_loses_nothing() {
    let mut servers = server_with(DISK);
    servers.kubectl(0, &["create", "configmap", "before"]).expect("taken");

    fs::write(servers.folder.path().join("broken"), "").expect("written");
    servers.kubectl(0, &["create", "configmap", "after"]).expect_err("it is not durable");
    assert_eq!(end_of(servers.processes[0].take().expect("it ran")).status.code(), Some(1), "{}", servers.logs());
    assert!(servers.logs().contains("Input/output error"), "{}", servers.logs());
    servers.start(0, None);
    servers.has_all(&["before".to_owned()]);
}
