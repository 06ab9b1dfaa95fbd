//! Budgets for the allocations and tasks of a request. They include wasmtime, and exclude hyper.

use std::{
    fs,
    future::poll_fn,
    num::NonZeroU32,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::FutureExt;
use http::{StatusCode, header::HOST};
use http_body_util::BodyExt;
use runtime_ipc::service_env::ServiceEnv;
use tempfile::TempDir;
use wasmtime::{
    Engine, Module,
    component::{Component, InstancePre, Linker},
};
use wasmtime_wasi_http::WasiBody;

use super::{HttpServer, connection};
use crate::{
    Container, PoolSize, WasmRuntime,
    cpu::time_slice,
    linking::{self, InstanceState, Link, ModuleState},
    standalone,
};

const REUSED_INSTANCE_BUDGET: usize = 85;
const NEW_INSTANCE_BUDGET: usize = 165;
/// The guest's memory grows for the variables. Copying them on the host would take two allocations each.
const SERVICES_BUDGET: usize = 5;

const POOL: PoolSize = PoolSize { slots: 4, slot_bytes: 16 << 20 };
const REQUESTS: u32 = 20;

/// Links components to WASI.
struct Wasi;

impl Link for Wasi {
    fn link_module(&self, module: &Module) -> wasmtime::Result<wasmtime::InstancePre<ModuleState>> {
        wasmtime::Linker::new(module.engine()).instantiate_pre(module)
    }

    fn link_component(
        &self,
        component: &Component,
        _: &[(String, Module)],
    ) -> wasmtime::Result<InstancePre<InstanceState>> {
        let mut linker = Linker::<InstanceState>::new(component.engine());
        wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
        wasmtime_wasi::p3::add_to_linker(&mut linker)?;
        linking::add_to_component_linker(&mut linker)?;
        linker.instantiate_pre(component)
    }
}

/// A container that serves a guest of `wasm-examples`.
struct Fixture {
    server: Arc<HttpServer>,
    _container: Container,
    _runtime: WasmRuntime,
    _dir: TempDir,
}

impl Fixture {
    fn new(guest: &str, requests_per_instance: u32, service_env: ServiceEnv) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let binary = fs::read(test_support::guest_file(guest)).expect("read the guest");
        let compiler = Engine::new(&wasm_compiler::engine_config(POOL.slot_bytes)).expect("an engine");
        let code = dir.path().join("code");
        fs::write(&code, compiler.precompile_component(&binary).expect("compilation succeeds"))
            .expect("write succeeds");

        let mut spec = standalone::spec(dir.path(), code);
        spec.service_env = service_env;
        spec.http.requests_per_instance = NonZeroU32::new(requests_per_instance).expect("not zero");

        let config = standalone::config(dir.path(), POOL, |_| Ok(Box::new(Wasi)));
        let runtime = WasmRuntime::new(config.expect("open /proc/meminfo"));
        let container = runtime.create(spec).expect("a container");
        let server = container.triggers.get::<HttpServer>().expect("an HTTP server");
        Self { server, _container: container, _runtime: runtime, _dir: dir }
    }

    /// Serves one request on this thread, and returns the body with the number of allocations.
    async fn request(&self) -> (Bytes, usize) {
        let server = &self.server;
        let request = http::Request::get("/").header(HOST, "app").body(WasiBody::default()).expect("a valid request");
        let mut exchange = pin!(async move {
            let response = connection::respond(server, request, server.address, server.address).await;
            assert_eq!(response.status(), StatusCode::OK);
            response.into_body().collect().await.expect("a complete body").to_bytes()
        });

        // An unoptimised request spans several ticks, and preemption would make the counts vary.
        let protected_until = Some(Instant::now() + Duration::from_secs(30));
        let before = fuzzer::allocations();
        let body = poll_fn(|context| time_slice::run(protected_until, || exchange.as_mut().poll(context)).0).await;
        (body, fuzzer::allocations() - before)
    }
}

/// Returns the fewest allocations of several requests. The first ones also fill caches.
async fn allocations_per_request(requests_per_instance: u32, services: Vec<Arc<str>>) -> usize {
    // The response proves that the guest has read the shared variables.
    let greeting: Arc<str> = Arc::from("GREETING=shared");
    let service_env = ServiceEnv::new(services.into_iter().chain([greeting]).collect());
    let fixture = Fixture::new("hello-http", requests_per_instance, service_env);

    let mut fewest = usize::MAX;
    for _ in 0..REQUESTS {
        let (body, allocations) = fixture.request().await;
        assert_eq!(body, "shared\n");
        fewest = fewest.min(allocations);
    }
    fewest
}

#[tokio::test]
async fn request_to_a_reused_instance_stays_within_its_budget() {
    let allocations = allocations_per_request(REQUESTS, Vec::new()).await;

    assert!(allocations <= REUSED_INSTANCE_BUDGET, "{allocations} allocations");
}

#[tokio::test]
async fn request_to_a_new_instance_stays_within_its_budget() {
    let allocations = allocations_per_request(1, Vec::new()).await;

    assert!(allocations <= NEW_INSTANCE_BUDGET, "{allocations} allocations");
}

#[tokio::test]
async fn service_variables_are_not_copied_on_the_host() {
    let line =
        |number: u32| Arc::<str>::from(format!("S{number}_SERVICE_HOST=10.0.0.{number} S{number}_SERVICE_PORT=80"));

    let without = allocations_per_request(1, Vec::new()).await;
    let with = allocations_per_request(1, (0..100).map(line).collect()).await;

    assert!(with <= without + SERVICES_BUDGET, "{with} allocations with 100 Services, {without} without");
}

#[tokio::test]
async fn short_response_needs_no_task() {
    let service_env = ServiceEnv::new([Arc::from("GREETING=shared")].into_iter().collect());
    for (guest, body) in [("hello-http", "shared\n"), ("hello-axum", "Hello from Rust, world\n")] {
        let fixture = Fixture::new(guest, REQUESTS, service_env.clone());
        let metrics = tokio::runtime::Handle::current().metrics();
        fixture.request().await;
        let tasks = metrics.num_alive_tasks();

        // No other task runs during a single poll.
        let response = tokio::task::unconstrained(fixture.request()).now_or_never();

        assert_eq!(response.expect("a response in the first poll").0, body);
        assert_eq!(metrics.num_alive_tasks(), tasks, "{guest}");
    }
}
