//! The triggers for messages and timers, from a Spin manifest or the Pod's annotation.
//!
//! ```text
//!   subscriber: reconnects ─► consumer: orders and parks ─┐
//!   DeadLetterQueue: retries ─────────────────────────────┼─► target ─► Callee::invoke
//!   cron: claims each tick ───────────────────────────────┘
//! ```
//!
//! `wasm_capabilities::broker` has the protocols, and `status` reports to the kubelet.

mod consumer;
mod cron;
mod status;
mod subscriber;
mod target;

use std::{error::Error, sync::Arc};

use async_trait::async_trait;
use cri::labels::{POD_DAEMON_NODE, POD_WORKLOAD};
use futures::FutureExt;
use pod_annotations::{
    DEAD_LETTER_QUOTA, MESSAGE_ATTEMPTS, MESSAGE_CONCURRENCY, MESSAGES_ON_EVERY_REPLICA, Size, TRIGGERS,
};
use spin_app::EventSource;
use tokio::task::JoinSet;
use wasm_capabilities::{
    ContainerContext, Host,
    broker::{DeadLetterQueue, Failure, Handlers, Message, Origin, Replica, RetryPolicy, Subscriptions},
    handlers, resolve_template,
};

use self::{consumer::Consumer, cron::Cron, status::Status, subscriber::Subscriber, target::Target};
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

const QUOTA_BYTES_DEFAULT: u64 = 16 << 20;

/// All message and cron triggers of a container.
pub(crate) struct EventTriggers {
    invoker: Arc<Invoker>,
    status: Arc<Status>,
    subscribers: Vec<Arc<Subscriber>>,
    consumers: Vec<Arc<Consumer>>,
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
        let spin = if let Guests::Spin { context, .. } = context.guests { Some(&**context) } else { None };
        let status = Arc::new(Status::new(container.clone(), context.serves_http()));

        let mut triggers = Self {
            invoker: context.invoker(),
            status,
            subscribers: Vec::new(),
            consumers: Vec::new(),
            crons: Vec::new(),
        };
        with_context(container, context.spec, spin, |settings| {
            let replica = triggers.replica(context.spec)?;
            let mut subscriptions = Subscriptions::new(&replica, settings);
            for trigger in &declared {
                let host = CapabilityHost::new(container.clone(), environment.filesystem.clone(), None);
                let host = Arc::new(host.with_component(trigger.guest.environment.component.clone()));
                triggers
                    .add(trigger, context.spec, settings, host, &mut subscriptions)
                    .map_err(|source| RuntimeError::Trigger { kind: trigger.source.type_name(), source })?;
            }

            for (subscription, members) in subscriptions.finish() {
                let consumers = members.into_iter().map(|index| triggers.consumers[index].clone()).collect();
                let subscriber = Subscriber::new(subscription, consumers, context.invoker(), triggers.status.clone());
                triggers.subscribers.push(Arc::new(subscriber));
            }
            Ok(Some(triggers))
        })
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
        host: Arc<dyn Host>,
        subscriptions: &mut Subscriptions<'_>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let source = declared.source.resolve(|template| resolve_template(template, settings, host.clone()))?;
        let target = Target::new(self.invoker.clone(), declared)?;
        let status = self.status.clone();

        if let Some(filter) = subscriptions.add(&source, declared.component)? {
            let dead_letters = match self.consumers.first() {
                Some(first) => first.dead_letters.clone(),
                None => {
                    Arc::new(DeadLetterQueue::new(settings, &self.replica(spec)?, host.clone(), retry_policy(spec)?))
                }
            };
            let component = declared.component.to_owned();
            let origin = Origin { trigger: source.type_name(), filter: filter.to_owned(), component };
            self.consumers.push(Arc::new(Consumer { origin, target, host, status, dead_letters }));
        } else if let EventSource::Cron { cron_expression } = &source {
            self.crons.push(Arc::new(Cron::new(cron_expression, declared, spec, settings, target, status)?));
        }
        Ok(())
    }

    fn replica(&self, spec: &ContainerSpec) -> Result<Replica, RuntimeError> {
        let pod = &spec.pod;
        // A sandbox that an earlier release created lacks the annotations, so its name stands in for its node's.
        let workload = pod.annotations.get(POD_WORKLOAD);
        let stable_name = pod.is_unique.then(|| pod.name.clone());
        Ok(Replica {
            workload: workload.unwrap_or(&pod.workload).clone(),
            container: spec.name.clone(),
            revision: pod.revision.clone(),
            node: if workload.is_some() { pod.annotations.get(POD_DAEMON_NODE).cloned() } else { stable_name.clone() },
            stable_name,
            has_own_copy: MESSAGES_ON_EVERY_REPLICA.get(&pod.annotations)? == Some(true),
            clock: self.invoker.container.runtime.config.clock.clone(),
        })
    }

    async fn run(self: Arc<Self>) -> ExitStatus {
        let mut tasks = JoinSet::new();
        for subscriber in &self.subscribers {
            subscriber.spawn(&mut tasks);
        }
        if let Some(consumer) = self.consumers.first() {
            let dead_letters = consumer.dead_letters.clone();
            let this = self.clone();
            tasks.spawn(async move { dead_letters.run(&*this, &this.invoker.drain).await });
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

#[async_trait]
impl Handlers for EventTriggers {
    fn origins(&self) -> Vec<&Origin> {
        self.consumers.iter().map(|consumer| &consumer.origin).collect()
    }

    async fn call(&self, index: usize, message: &Message) -> Result<(), Failure> {
        self.consumers[index].call(message).await
    }

    fn report_usage(&self, count: u64, bytes: u64) {
        self.status.set_dead_letters(count, bytes);
    }
}

fn retry_policy(spec: &ContainerSpec) -> Result<RetryPolicy, RuntimeError> {
    let annotations = &spec.pod.annotations;
    Ok(RetryPolicy {
        quota_bytes: DEAD_LETTER_QUOTA.get(annotations)?.map_or(QUOTA_BYTES_DEFAULT, |Size(bytes)| bytes),
        attempts: MESSAGE_ATTEMPTS.get(annotations)?.map(|attempts| attempts.get().into()),
        concurrency: MESSAGE_CONCURRENCY.get(annotations)?.map_or(1, |concurrency| concurrency.get().into()),
    })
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
            let Some(list) = context.spec.pod.annotations.get(TRIGGERS.key) else { return Ok(Vec::new()) };
            let mut declared = Vec::new();
            for source in EventSource::parse_list(TRIGGERS.key, list).map_err(RuntimeError::TriggerList)? {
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
