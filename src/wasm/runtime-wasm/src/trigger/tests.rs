//! A message-driven trigger on an in-memory queue, run in real containers.

use std::{fs, num::NonZeroU32};

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};
use wasmtime::{
    Engine, Module,
    component::{Component, InstancePre, Linker},
};

use super::invocation::Callee;
use super::*;
use crate::{
    FailureReason, PoolSize, WasmRuntime,
    container::exit,
    linking::{InstanceState, Link, ModuleState},
    loader::HandlerCode,
    standalone,
};

const HANDLER: &str = "test:queue/handler@0.1.0";

/// The messages that the guest distinguishes.
const ACCEPT: u32 = 0;
const REJECT: u32 = 1;
const TRAP: u32 = 2;
const SPIN: u32 = 3;
const GROW: u32 = 4;
/// Traps unless it is the first message of its instance.
const EXPECT_NEW: u32 = 5;

const POOL: PoolSize = PoolSize { slots: 4, slot_bytes: 16 << 20 };
const MEMORY_LIMIT: u64 = 1 << 20;
/// The timeout for every wait. Nothing takes this long on a healthy host.
const DEADLINE: Duration = Duration::from_secs(30);

type Outcome = Result<(), FailureReason>;
type Message = (u32, oneshot::Sender<Outcome>);

/// Calls `handle: func(message: u32) -> result` for each message of a queue.
pub(super) struct QueueTrigger {
    callee: Callee,
    code: Arc<HandlerCode>,
    sender: mpsc::UnboundedSender<Message>,
    receiver: Mutex<Option<mpsc::UnboundedReceiver<Message>>>,
}

impl Trigger for QueueTrigger {
    fn handler_exports() -> &'static [&'static str] {
        &[HANDLER]
    }

    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError> {
        let Guests::Program(guest) = context.guests else { return Ok(None) };
        let Some(code) = guest.program.handler().filter(|code| code.exports(HANDLER)) else { return Ok(None) };

        let (sender, receiver) = mpsc::unbounded_channel();
        let callee = Callee::new(context.invoker(), guest);
        Ok(Some(Self { callee, code: code.clone(), sender, receiver: Mutex::new(Some(receiver)) }))
    }

    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError> {
        let mut messages = self.receiver.lock().take().ok_or(RuntimeError::AlreadyStarted)?;
        let run = async move {
            let invoker = &self.callee.invoker;
            while let Some(Some((message, acknowledge))) = invoker.drain.run_until_cancelled(messages.recv()).await {
                let _ = acknowledge.send(self.deliver(message).await);
            }
            invoker.finish().await
        };
        Ok(Task { executor: container.resources().executors.http.clone(), run: run.boxed() })
    }
}

impl QueueTrigger {
    async fn deliver(&self, message: u32) -> Outcome {
        let invocation = self.callee.invoke(&self.code, async move |mut store, instance| {
            let interface = instance.get_export_index(&mut store, None, HANDLER);
            let index = instance.get_export_index(&mut store, interface.as_ref(), "handle").expect("an export");
            let handle = instance.get_typed_func::<(u32,), (Result<(), ()>,)>(&mut store, index)?;

            let (result,) = handle.call_async(&mut store, (message,)).await?;
            Ok(result.map_err(|()| "rejected"))
        });
        invocation.await
    }
}

/// Returns a component whose instantiation runs the instructions `on_start`.
fn component(on_start: &str) -> Vec<u8> {
    let text = format!(
        r#"(component
             (core module $guest
               (memory 1)
               (global $is_used (mut i32) (i32.const 0))
               (func $start {on_start})
               (start $start)
               (func (export "handle") (param $message i32) (result i32)
                 (if (i32.eq (local.get $message) (i32.const {TRAP})) (then unreachable))
                 (if (i32.eq (local.get $message) (i32.const {SPIN})) (then (loop $forever (br $forever))))
                 (if (i32.eq (local.get $message) (i32.const {GROW})) (then (drop (memory.grow (i32.const 100)))))
                 (if (i32.and (i32.eq (local.get $message) (i32.const {EXPECT_NEW})) (global.get $is_used)) (then unreachable))
                 (global.set $is_used (i32.const 1))
                 (i32.eq (local.get $message) (i32.const {REJECT}))))
             (core instance $guest (instantiate $guest))
             (func $handle (param "message" u32) (result (result)) (canon lift (core func $guest "handle")))
             (instance $handler (export "handle" (func $handle)))
             (export "{HANDLER}" (instance $handler)))"#
    );
    wat::parse_str(text).expect("a valid component")
}

/// Links programs that import nothing.
struct NoImports;

impl Link for NoImports {
    fn link_module(&self, module: &Module) -> wasmtime::Result<wasmtime::InstancePre<ModuleState>> {
        wasmtime::Linker::new(module.engine()).instantiate_pre(module)
    }

    fn link_component(
        &self,
        component: &Component,
        _: &[(String, Module)],
    ) -> wasmtime::Result<InstancePre<InstanceState>> {
        Linker::new(component.engine()).instantiate_pre(component)
    }
}

/// A started container with a [`QueueTrigger`].
struct Fixture {
    container: Container,
    _runtime: WasmRuntime,
    dir: TempDir,
}

impl Fixture {
    fn start(on_start: &str, handler_timeout: Duration) -> Self {
        Self::start_with_reuse(on_start, handler_timeout, 1)
    }

    fn start_with_reuse(on_start: &str, handler_timeout: Duration, requests_per_instance: u32) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let compiler = Engine::new(&wasm_compiler::engine_config(POOL.slot_bytes)).expect("an engine");
        let code = compiler.precompile_component(&component(on_start)).expect("compilation succeeds");
        fs::write(dir.path().join("code"), code).expect("write succeeds");

        let config = standalone::config(dir.path(), POOL, |_| Ok(Box::new(NoImports)));
        let runtime = WasmRuntime::new(config.expect("open /proc/meminfo"));
        let container = runtime.create(spec(&dir, handler_timeout, requests_per_instance)).expect("a container");
        container.start().expect("the container starts");
        Self { container, _runtime: runtime, dir }
    }

    async fn publish(&self, message: u32) -> Outcome {
        let trigger = self.container.triggers.get::<QueueTrigger>().expect("the trigger applies");
        let (acknowledge, outcome) = oneshot::channel();
        trigger.sender.send((message, acknowledge)).expect("the trigger is running");
        tokio::time::timeout(DEADLINE, outcome).await.expect("no timeout").expect("an outcome")
    }

    async fn exit_status(&self) -> ExitStatus {
        tokio::time::timeout(DEADLINE, self.container.wait()).await.expect("the container exits");
        self.container.exited().borrow().clone().expect("an exit").status
    }

    fn failures(&self) -> Vec<(FailureReason, u64)> {
        let stats = self.container.http_stats().expect("request statistics");
        stats.failures.into_iter().filter(|(_, count)| *count > 0).collect()
    }
}

fn spec(dir: &TempDir, handler_timeout: Duration, requests_per_instance: u32) -> ContainerSpec {
    let mut spec = standalone::spec(dir.path(), dir.path().join("code"));
    spec.limits.memory_bytes = Some(MEMORY_LIMIT);
    spec.http.handler_timeout = Some(handler_timeout);
    spec.http.requests_per_instance = NonZeroU32::new(requests_per_instance).expect("not zero");
    spec
}

#[tokio::test]
async fn messages_are_counted_and_leave_no_instance() {
    let fixture = Fixture::start("", DEADLINE);

    for _ in 0..=POOL.slots {
        assert_eq!(fixture.publish(ACCEPT).await, Ok(()));
    }

    let container = &fixture.container;
    let messages = u64::from(POOL.slots) + 1;
    assert_eq!(container.http_stats().map(|stats| (stats.requests, stats.in_flight)), Some((messages, 0)));
    assert_eq!(container.http_latency().last().map(|bucket| bucket.count), Some(messages));
    assert_eq!(container.instances(), 0);
    assert_eq!(container.http_address(), None);
}

#[tokio::test]
async fn messages_reuse_an_instance_until_its_limit_or_a_trap() {
    let fixture = Fixture::start_with_reuse("", DEADLINE, 3);

    for (message, instances) in [(ACCEPT, 1), (REJECT, 1), (ACCEPT, 0), (ACCEPT, 1), (TRAP, 0), (ACCEPT, 1)] {
        assert_eq!(fixture.publish(message).await.is_ok(), message == ACCEPT);
        assert_eq!(fixture.container.instances(), instances);
    }
}

#[tokio::test]
async fn handler_that_fails_its_first_reuse_gets_new_instances() {
    let fixture = Fixture::start_with_reuse("", DEADLINE, 100);

    for outcome in [Ok(()), Err(FailureReason::Trap), Ok(()), Ok(()), Ok(())] {
        assert_eq!(fixture.publish(EXPECT_NEW).await, outcome);
    }
}

#[tokio::test]
async fn failure_affects_only_its_message() {
    let fixture = Fixture::start("", DEADLINE);
    let cases = [(TRAP, FailureReason::Trap), (GROW, FailureReason::OutOfMemory), (REJECT, FailureReason::NoResponse)];

    for (message, reason) in cases {
        assert_eq!(fixture.publish(message).await, Err(reason));
        assert_eq!(fixture.publish(ACCEPT).await, Ok(()));
    }

    assert_eq!(fixture.failures(), cases.map(|(_, reason)| (reason, 1)));
    fixture.container.stop(DEADLINE).await;
    let log = fs::read_to_string(fixture.dir.path().join("log")).expect("a log");
    assert!(log.contains("request failed: the guest returned an error: rejected"), "{log}");
}

#[tokio::test]
async fn busy_handler_is_preempted_at_its_timeout() {
    let fixture = Fixture::start("", Duration::from_millis(50));

    assert_eq!(fixture.publish(SPIN).await, Err(FailureReason::Timeout));

    assert_eq!(fixture.failures(), [(FailureReason::Timeout, 1)]);
    assert_eq!(fixture.container.instances(), 0);
}

#[tokio::test]
async fn component_that_cannot_be_instantiated_fails_the_container() {
    let fixture = Fixture::start("unreachable", DEADLINE);

    assert_eq!(fixture.publish(ACCEPT).await, Err(FailureReason::Trap));

    assert_eq!(fixture.exit_status().await.reason, "Error");
}

#[tokio::test]
async fn drained_container_completes() {
    let fixture = Fixture::start("", DEADLINE);

    fixture.container.stop(DEADLINE).await;

    assert_eq!(fixture.exit_status().await.code, 0);
}

#[tokio::test]
async fn stop_without_grace_period_kills_a_running_handler() {
    let fixture = Fixture::start("", DEADLINE);
    let stop = async {
        while fixture.container.instances() == 0 {
            tokio::task::yield_now().await;
        }
        fixture.container.stop(Duration::ZERO).await;
    };

    let (outcome, ()) = tokio::join!(fixture.publish(SPIN), stop);

    assert_eq!(outcome, Err(FailureReason::Cancelled));
    assert_eq!(fixture.exit_status().await.code, exit::KILLED);
}

fn task(run: impl Future<Output = ExitStatus> + Send + 'static) -> Task {
    Task { executor: Handle::current(), run: run.boxed() }
}

#[tokio::test]
async fn first_failing_trigger_kills_the_others() {
    let kill = CancellationToken::new();
    let until_killed = kill.clone().cancelled_owned().map(|()| ExitStatus::new(exit::KILLED, "killed"));
    let failure = ExitStatus::new(1, "failed");

    let status = supervise(vec![task(until_killed), task(ready(failure.clone()))], kill).await;

    assert_eq!(status, failure);
}

#[tokio::test(start_paused = true)]
async fn completed_trigger_leaves_the_others_running() {
    let kill = CancellationToken::new();
    let start = tokio::time::Instant::now();
    let slow = tokio::time::sleep(DEADLINE).map(|()| ExitStatus::new(0, ""));

    let status = supervise(vec![task(ready(ExitStatus::new(0, ""))), task(slow)], kill.clone()).await;

    assert_eq!(status.code, 0);
    assert!(start.elapsed() >= DEADLINE);
    assert!(!kill.is_cancelled());
}
