//! Event handlers that map a changed object to the owners that need reconciling.

use apimachinery::selectors::LabelSelector;
use kube::Resource;

use super::{Change, Informer, Key, Queue, SyncError, controller_of, labels_of};

/// Enqueues the old and new controller of a changed object, if it is of kind `O`.
pub fn enqueue_controller<O, K>(queue: &Queue<Key>, change: &Change<K>)
where
    O: Resource<DynamicType = ()>,
    K: Resource,
{
    for object in change.old.iter().chain(&change.new) {
        let Some(owner) = controller_of(&**object) else { continue };
        let same_group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group) == O::group(&());
        if same_group && owner.kind == O::kind(&()) {
            queue.add(Key::new(object.meta().namespace.as_deref().unwrap_or_default(), owner.name.as_str()));
        }
    }
}

/// Like [`enqueue_controller`]. For a new or relabelled orphan, also enqueues the owners whose selector matches it.
pub fn enqueue_controller_or_adopters<O, K>(
    queue: &Queue<Key>,
    owners: &Informer<O>,
    change: &Change<K>,
    selector: impl Fn(&O) -> Result<LabelSelector, SyncError>,
) where
    O: Resource<DynamicType = ()> + Clone + Send + Sync + 'static,
    K: Resource,
{
    enqueue_controller::<O, K>(queue, change);
    let Some(new) = change.new.as_ref().filter(|new| controller_of(&***new).is_none()) else { return };
    let unchanged = change
        .old
        .as_ref()
        .is_some_and(|old| controller_of(&**old).is_none() && labels_of(&**old) == labels_of(&**new));
    if unchanged {
        return;
    }

    for owner in owners.in_namespace(new.meta().namespace.as_deref().unwrap_or_default()) {
        if selector(&owner).is_ok_and(|selector| selector.matches(labels_of(&**new))) {
            queue.add(Key::of(&*owner));
        }
    }
}
