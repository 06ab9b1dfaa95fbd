//! The triggers for messages and timers, from a Spin manifest or the Pod's annotation.
//!
//! ```text
//!   subscriber: reconnects, orders and retries ─┐
//!   cron: claims each tick ─────────────────────┴─► target ─► Callee::invoke: a new instance per event
//! ```
//!
//! `wasm_capabilities::broker` has the protocols, and `status` reports to the kubelet.

mod cron;
mod shared_session;
mod status;
mod subscriber;
mod target;

use std::{error::Error, num::NonZeroU16, str::FromStr, sync::Arc};

use futures::FutureExt;
use spin_app::{CronSchedule, EventSource, TRIGGERS_ANNOTATION};
use tokio::task::JoinSet;
use wasm_capabilities::{
    ContainerContext, Host, SessionLeases, TickClaims, broker::Subscription, handlers, resolve_template,
};

use self::{cron::Cron, shared_session::SharedSession, status::Status, subscriber::Subscriber, target::Target};
use super::{Task, Trigger, TriggerContext, invocation::Invoker};
use crate::{
    container::{
        Container,
        capability_host::CapabilityHost,
        environment::with_context,
        exit::ExitStatus,
        guest::{Guest, Guests},
        spec::ContainerSpec,
    },
    error::RuntimeError,
};

const CONCURRENCY_ANNOTATION: &str = "coracle.dev/message-concurrency";
const ATTEMPTS_ANNOTATION: &str = "coracle.dev/message-attempts";
const EVERY_REPLICA_ANNOTATION: &str = "coracle.dev/cron-on-every-replica";
const ATTEMPTS_DEFAULT: u16 = 5;

/// All message and cron triggers of a container.
pub(crate) struct EventTriggers {
    invoker: Arc<Invoker>,
    status: Arc<Status>,
    subscribers: Vec<Arc<Subscriber>>,
    crons: Vec<Arc<Cron>>,
}

/// A trigger as its owner wrote it.
struct Declared<'a> {
    source: EventSource,
    guest: &'a Guest,
    /// The Spin component's ID, or empty.
    component: &'a str,
}

impl Trigger for EventTriggers {
    fn handler_exports() -> &'static [&'static str] {
        handlers::EXPORTS
    }

    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError> {
        let declared = declared(context)?;
        if declared.is_empty() {
            return Ok(None);
        }

        let environment = context.guests.environment();
        let container = &environment.container;
        let host: Arc<dyn Host> =
            Arc::new(CapabilityHost::new(container.clone(), environment.filesystem.clone(), None));
        let spin = if let Guests::Spin { context, .. } = context.guests { Some(&**context) } else { None };
        let status = Arc::new(Status::new(container.clone()));

        let mut triggers = Self { invoker: context.invoker(), status, subscribers: Vec::new(), crons: Vec::new() };
        for trigger in &declared {
            with_context(container, context.spec, spin, |settings| {
                triggers.add(trigger, context.spec, settings, &host)
            })
            .map_err(|source| RuntimeError::Trigger { kind: trigger.source.type_name(), source })?;
        }
        Ok(Some(triggers))
    }

    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError> {
        Ok(Task { executor: container.resources().executors.http.clone(), run: self.run().boxed() })
    }
}

impl EventTriggers {
    fn add(
        &mut self,
        declared: &Declared<'_>,
        spec: &ContainerSpec,
        settings: &ContainerContext<'_>,
        host: &Arc<dyn Host>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let source = declared.source.resolve(|template| resolve_template(template, settings, host.clone()))?;
        let target = Target::new(self.invoker.clone(), declared)?;
        let status = self.status.clone();
        let pod = &spec.pod;

        let identity = format!("{}/{}/{}/{}", pod.namespace, pod.name, spec.name, self.subscribers.len());
        if let Some(subscription) = Subscription::new(&source, &identity)? {
            let count = |name| annotation::<NonZeroU16>(spec, name, "a number from 1 to 65535");
            let shared_session = subscription.shared_session().map(|id| {
                let identity = format!("{}/{}/{}/{subscription}", pod.workload, spec.name, declared.component);
                SharedSession { id, leases: SessionLeases::new(settings, &identity) }
            });
            self.subscribers.push(Arc::new(Subscriber {
                shared_session,
                subscription,
                target,
                host: host.clone(),
                connection: status.add_connection(),
                status,
                concurrency: count(CONCURRENCY_ANNOTATION)?.map_or(1, NonZeroU16::get),
                attempts: count(ATTEMPTS_ANNOTATION)?.map_or(ATTEMPTS_DEFAULT, NonZeroU16::get),
                was_subscribed: Default::default(),
            }));
        } else if let EventSource::Cron { cron_expression } = source {
            let schedule = CronSchedule::parse(&cron_expression)?;
            let now = self.invoker.container.runtime.config.clock.now().as_second();
            schedule
                .next_after(now)
                .ok_or_else(|| format!("the cron expression {cron_expression:?} matches no future time"))?;

            let identity = format!("{}/{}/{}/{cron_expression}", pod.workload, spec.name, declared.component);
            let is_shared = annotation(spec, EVERY_REPLICA_ANNOTATION, "true or false")? != Some(true);
            let claims = is_shared.then(|| TickClaims::new(settings, &identity));
            self.crons.push(Arc::new(Cron { schedule, target, claims, status }));
        }
        Ok(())
    }

    async fn run(self: Arc<Self>) -> ExitStatus {
        let mut tasks = JoinSet::new();
        for subscriber in &self.subscribers {
            subscriber.spawn(&mut tasks);
        }
        for cron in &self.crons {
            tasks.spawn(cron.clone().run());
        }

        while let Some(Some(result)) = self.invoker.kill.run_until_cancelled(tasks.join_next()).await {
            if let Err(panic) = result {
                return ExitStatus::from_error(&panic.into());
            }
        }
        tasks.shutdown().await;
        self.invoker.finish().await
    }
}

fn declared<'a>(context: &TriggerContext<'a>) -> Result<Vec<Declared<'a>>, RuntimeError> {
    match context.guests {
        Guests::Spin { app, components, .. } => {
            let triggers = app.event_triggers.iter().filter(|trigger| trigger.source != EventSource::Command {});
            let declared = triggers.filter_map(|trigger| {
                let index = app.components.iter().position(|component| component.id == trigger.component)?;
                Some(Declared {
                    source: trigger.source.clone(),
                    guest: &components[index],
                    component: &trigger.component,
                })
            });
            Ok(declared.collect())
        }
        Guests::Program(guest) => {
            let Some(list) = context.spec.pod.annotations.get(TRIGGERS_ANNOTATION) else { return Ok(Vec::new()) };
            let mut declared = Vec::new();
            for source in EventSource::parse_list(list).map_err(RuntimeError::TriggerList)? {
                // The annotation may be meant for another container of the Pod.
                match target::select_handler(guest, &source) {
                    Ok(_) => declared.push(Declared { source, guest, component: "" }),
                    Err(error) => {
                        let message = format!("The {} trigger does not apply: {error}", source.type_name());
                        guest.environment.container.warn_at_start("TriggerIgnored", message);
                    }
                }
            }
            Ok(declared)
        }
    }
}

fn annotation<T: FromStr>(
    spec: &ContainerSpec,
    name: &'static str,
    expected: &'static str,
) -> Result<Option<T>, RuntimeError> {
    let parse =
        |value: &String| value.parse().map_err(|_| RuntimeError::Setting { name, value: value.clone(), expected });
    spec.pod.annotations.get(name).map(parse).transpose()
}
