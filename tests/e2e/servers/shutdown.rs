//! Server shutdown, on SIGTERM and after a failed disk sync.

use std::{fs, process::Command};

use rustix::process::Signal;

use super::Servers;
use crate::process::wait_for_exit;

/// `LD_PRELOAD` library that makes `fdatasync` fail while the file `$BROKEN` exists.
const FAILING_SYNC: &str = r#"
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

/// `LD_PRELOAD` library that aborts if static destructors run. It stands in for RocksDB's statics, whose destructors
/// abort only if another thread is closing the database at that moment.
const ABORTING_DESTRUCTOR: &str = r"
#include <stdlib.h>
__attribute__((destructor)) static void destroy(void) { abort(); }
";

/// Starts a server with the C source `code` preloaded. `$BROKEN` is the file `broken` in the test directory.
fn server_with_preload(code: &str) -> Servers {
    let mut servers = Servers::form(1);
    servers.kill(0);
    let [source, library, broken] = ["code.c", "code.so", "broken"].map(|name| servers.dir.path().join(name));
    fs::write(&source, code).expect("write data");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("run cc").success());
    let mut command = servers.command(0, None);
    command.env("LD_PRELOAD", &library).env("BROKEN", &broken);
    servers.start_command(0, command);
    servers
}

fn exit_code(servers: &mut Servers) -> Option<i32> {
    wait_for_exit(&mut servers.processes[0].take().expect("server was started"))?.code()
}

#[test]
fn sigterm_exits_without_running_static_destructors() {
    let mut servers = server_with_preload(ABORTING_DESTRUCTOR);
    servers.kubectl(0, &["create", "configmap", "before"]).expect("write is accepted");
    servers.signal(0, Signal::TERM);
    assert_eq!(exit_code(&mut servers), Some(0), "{}", servers.logs());
}

/// A retried sync can succeed even though the data was lost, so the server must not retry.
#[test]
fn failed_sync_stops_server_without_losing_acknowledged_writes() {
    let mut servers = server_with_preload(FAILING_SYNC);
    servers.kubectl(0, &["create", "configmap", "before"]).expect("write is accepted");

    fs::write(servers.dir.path().join("broken"), "").expect("write data");
    servers.kubectl(0, &["create", "configmap", "after"]).expect_err("a write that is not durable must fail");
    assert_eq!(exit_code(&mut servers), Some(1), "{}", servers.logs());
    assert!(servers.logs().contains("Input/output error"), "{}", servers.logs());

    servers.start(0, None);
    servers.assert_all_exist(&["before".to_owned()]);
}
