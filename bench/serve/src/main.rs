//! Serves one HTTP component on loopback, with a worker's request path and allocator, until it is interrupted.
//!
//! ```text
//! make profile SERVE_FLAGS="--requests-per-instance 128"     # prints the URL and the PID
//! wrk -t1 -c32 -d10 http://127.0.0.1:8080/ & perf record -p PID -- sleep 10
//! ```
//!
//! There is no cluster, confinement or Pod network. The `profiling` profile has more codegen units than the release profile, and so less
//! inlining. Compare its figures only with each other.

#![forbid(unsafe_code)]

use std::{error::Error, fs, num::NonZeroU32, path::PathBuf, process, sync::Arc, time::Duration};

use clap::Parser;
use runtime_ipc::{node_memory, service_env::ServiceEnv};
use runtime_wasm::{HostLimits, PoolSize, WasmRuntime, standalone};
use wasm_binary::backend::Backend;
use wasm_compiler::Cranelift;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Serve an HTTP component on loopback, for wrk and perf
#[derive(Parser)]
struct Arguments {
    /// The component to serve
    #[arg(default_value = "wasm-examples/target/guests/hello-http.wasm")]
    component: PathBuf,
    /// Port on 127.0.0.1
    #[arg(long, default_value = "8080")]
    port: u16,
    /// Number of requests that an instance serves
    #[arg(long, default_value = "1")]
    requests_per_instance: NonZeroU32,
    /// Number of Services whose variables the guest gets
    #[arg(long, default_value = "1")]
    services: u16,
}

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, reason = "the URL and the PID are the program's output")]
async fn main() -> Result<(), Box<dyn Error>> {
    let Arguments { component, port, requests_per_instance, services } = Arguments::parse();
    let binary = fs::read(&component).map_err(|error| format!("failed to read {}: {error}", component.display()))?;
    let memory = node_memory::read().ok_or("failed to read /proc/meminfo")?;
    let pool = PoolSize::choose(&HostLimits::read(memory.capacity), None, None)?;

    let dir = tempfile::tempdir()?;
    let code = dir.path().join("code");
    let target = Cranelift.host_target(pool.slot_bytes)?;
    fs::write(&code, Cranelift.compile_component(&target, &wasm_binary::upgrade(&binary)?)?)?;

    let mut spec = standalone::spec(dir.path(), code);
    spec.service_env = ServiceEnv::new((0..services).map(service_variables).collect());
    spec.http.port = port;
    spec.http.requests_per_instance = requests_per_instance;
    spec.http.request_timeout = Some(REQUEST_TIMEOUT);

    let runtime = WasmRuntime::new(standalone::config(dir.path(), pool, wasm_linker::new)?);
    let container = runtime.create(spec)?;
    let address = container.http_address().ok_or("the component does not handle HTTP requests")?;
    container.start()?;

    println!("Serving http://{address}/ with PID {}; the log is in {}", process::id(), dir.path().display());
    Ok(tokio::signal::ctrl_c().await?)
}

/// Returns the seven variables of a Service with one port.
fn service_variables(number: u16) -> Arc<str> {
    let [high, low] = number.to_be_bytes();
    let ip = format!("10.96.{high}.{low}");
    let url = format!("tcp://{ip}:80");
    let variables = [
        ("SERVICE_HOST", ip.as_str()),
        ("SERVICE_PORT", "80"),
        ("PORT", url.as_str()),
        ("PORT_80_TCP", url.as_str()),
        ("PORT_80_TCP_PROTO", "tcp"),
        ("PORT_80_TCP_PORT", "80"),
        ("PORT_80_TCP_ADDR", ip.as_str()),
    ];
    variables.map(|(name, value)| format!("APP_{number}_{name}={value}")).join(" ").into()
}
