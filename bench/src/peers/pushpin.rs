//! Pushpin, the GRIP proxy, as Debian packages it.

use std::{fs, net::SocketAddr, path::Path};

use tokio::process::Command;

use super::Daemon;
use crate::{Arguments, error::BenchError, load};

/// Starts Pushpin in `dir`. It accepts clients on `listen` and publishers on `control`, and sends WebSocket events to `backend`.
/// The caller must stop it, because a kill would leave its services.
pub async fn start(
    arguments: &Arguments,
    dir: &Path,
    listen: SocketAddr,
    control: SocketAddr,
    backend: SocketAddr,
) -> Result<Daemon, BenchError> {
    let config = format!(
        "[global]
include={{libdir}}/internal.conf
rundir={dir}
ipc_prefix=pushpin-
[runner]
services=condure,zurl,pushpin-proxy,pushpin-handler
http_port={listen}
logdir={dir}
log_level=1
client_buffer_size=8192
client_maxconn={connections}
[proxy]
routesfile=routes
updates_check=off
sig_iss=pushpin
sig_key=bench
zurl_out_specs=ipc://{dir}/pushpin-zurl-in
zurl_out_stream_specs=ipc://{dir}/pushpin-zurl-in-stream
zurl_in_specs=ipc://{dir}/pushpin-zurl-out
[handler]
push_in_http_addr={control_ip}
push_in_http_port={control_port}
push_in_http_max_headers_size=10000
push_in_http_max_body_size=1000000
message_rate=100000000
message_hwm=100000000
",
        dir = dir.display(),
        // Its buffers for a burst grow with this limit, and it panics if they run out.
        connections = (5 * arguments.sockets).max(50_000),
        control_ip = control.ip(),
        control_port = control.port(),
    );
    let path = dir.join("pushpin.conf");
    fs::write(&path, config).map_err(BenchError::file(&path))?;
    fs::write(dir.join("routes"), format!("* {backend},over_http,trusted\n")).map_err(BenchError::file(dir))?;

    let mut daemon = Daemon::spawn(arguments, dir, "pushpin", Command::new("pushpin").arg("--config").arg(path))?;
    daemon.wait_until(load::until_ok(listen, "/")).await?;
    Ok(daemon)
}
