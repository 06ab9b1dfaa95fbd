//! One watch of all objects of a kind, for several components that have the same identity.
//!
//! Unlike client-go's shared informer, it has no store, because whole objects are many times larger than the subscribers'
//! projections. A subscriber that arrives after the list therefore causes a new one, which all subscribers receive. The same
//! happens when a subscriber has overflowed its queue, so a slow one never blocks the others.

use std::{future::pending, sync::Arc};

use component_base::Tasks;
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use kube::{Api, Client, runtime::watcher::Config};
use tokio::{sync::mpsc, task::coop::consume_budget};

use crate::{Delta, Object, Reflector};

/// The number of unread changes per subscriber. A list counts as one.
const QUEUE_CAPACITY: usize = 4096;

/// The cluster-wide watches that the components of a node share.
#[derive(Clone)]
pub struct ClusterWatches {
    /// All Services.
    pub services: SharedWatch<Service>,
    /// All EndpointSlices.
    pub slices: SharedWatch<EndpointSlice>,
    /// All Nodes.
    pub nodes: SharedWatch<Node>,
}

impl ClusterWatches {
    /// Runs the watches until `tasks` stops.
    pub fn start(client: &Client, tasks: &Tasks) -> Self {
        let (services, watch_services) = SharedWatch::new(client.clone());
        let (slices, watch_slices) = SharedWatch::new(client.clone());
        let (nodes, watch_nodes) = SharedWatch::new(client.clone());

        tasks.spawn("watch-services", watch_services);
        tasks.spawn("watch-endpointslices", watch_slices);
        tasks.spawn("watch-nodes", watch_nodes);
        Self { services, slices, nodes }
    }
}

/// A handle to a watch of all objects of kind `K`. The watch starts with its first subscriber.
#[derive(Clone)]
pub struct SharedWatch<K>(mpsc::UnboundedSender<Subscriber<K>>);

/// Queues the projection of a change. Returns false if the queue is full or closed.
type Subscriber<K> = Box<dyn Fn(&Delta<Arc<K>>) -> bool + Send>;

impl<K: Object> SharedWatch<K> {
    /// Returns a handle, and the task that lists and watches with `client`.
    pub fn new(client: Client) -> (Self, BoxFuture<'static, ()>) {
        let (sender, arrivals) = mpsc::unbounded_channel();
        let open = move || Reflector::objects(Api::all(client.clone()), Config::default());
        (Self(sender), distribute(open, arrivals).boxed())
    }

    /// Like [`Reflector::new`]. `project` runs in the watch's task, so it must not block.
    pub fn subscribe<V: Send + 'static>(
        &self,
        project: impl Fn(Arc<K>) -> Option<V> + Send + Sync + 'static,
    ) -> Subscription<V> {
        let arrivals = self.0.clone();
        let project = Arc::new(project);
        let register = move || {
            let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
            let project = project.clone();
            let subscriber: Subscriber<K> = Box::new(move |delta| sender.try_send(projected(delta, &*project)).is_ok());
            arrivals.send(subscriber).is_ok().then_some(queue)
        };
        Subscription { queue: register(), register: Box::new(register) }
    }
}

/// The changes to one subscriber's projection of a [`SharedWatch`].
pub struct Subscription<V> {
    /// `None` once the watch's task has stopped.
    queue: Option<Queue<V>>,
    register: Box<dyn Fn() -> Option<Queue<V>> + Send>,
}

type Queue<V> = mpsc::Receiver<Delta<V>>;

impl<V: Send + 'static> Subscription<V> {
    /// Returns the next change. It is cancel-safe, and stays pending after the watch's task has stopped.
    pub async fn next(&mut self) -> Delta<V> {
        while let Some(queue) = &mut self.queue {
            match queue.recv().await {
                Some(delta) => return delta,
                // Changes were lost, and a new queue starts with a list.
                None => self.queue = (self.register)(),
            }
        }
        pending().await
    }

    /// Returns the changes as an endless stream.
    pub fn into_stream(self) -> BoxStream<'static, Delta<V>> {
        stream::unfold(self, |mut this| async move { Some((this.next().await, this)) }).boxed()
    }
}

async fn distribute<K: Object>(
    open: impl Fn() -> Reflector<Arc<K>>,
    mut arrivals: mpsc::UnboundedReceiver<Subscriber<K>>,
) {
    let mut subscribers = Vec::new();
    let mut reflector = open();
    let mut has_listed = false;

    loop {
        tokio::select! {
            biased;
            Some(subscriber) = arrivals.recv() => {
                subscribers.push(subscriber);
                // A list in progress serves the new subscriber too, so frequent arrivals cannot starve the others.
                if has_listed {
                    reflector = open();
                    has_listed = false;
                }
            }
            Some(delta) = reflector.next(), if has_listed || !subscribers.is_empty() => {
                has_listed = true;
                subscribers.retain(|deliver| deliver(&delta));
            }
            else => return,
        }

        // Lets the subscribers run during a burst of buffered events.
        consume_budget().await;
    }
}

fn projected<K, V>(delta: &Delta<Arc<K>>, project: &dyn Fn(Arc<K>) -> Option<V>) -> Delta<V> {
    match delta {
        Delta::Replace(objects) => {
            let values = objects.iter().filter_map(|(key, object)| Some((key.clone(), project(object.clone())?)));
            Delta::Replace(values.collect())
        }
        Delta::Apply(key, object) => Delta::set(key.clone(), project(object.clone())),
        Delta::Delete(key, object) => Delta::Delete(key.clone(), object.clone().and_then(project)),
    }
}

#[cfg(test)]
mod tests;
