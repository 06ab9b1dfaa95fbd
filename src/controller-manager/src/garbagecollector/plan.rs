//! Decides whether to delete an object, based on the state of its owners.

use kube::api::PropagationPolicy;

use super::graph::{FOREGROUND, ORPHAN};
use crate::inventory::Meta;

/// The state of an owner, in the terms of upstream's `classifyReferences`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerState {
    /// The owner exists and is not in foreground deletion.
    Solid,
    /// The owner does not exist.
    Dangling,
    /// The owner is in foreground deletion and waits for its dependents.
    Waiting,
}

/// The action to take on an object.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Leave the object unchanged.
    Keep,
    /// Keep the object and remove the owner references with these UIDs.
    RemoveOwners(Vec<String>),
    /// Delete the object with this propagation policy.
    Delete(PropagationPolicy),
}

/// Returns the action for `object`. `states` corresponds to its owner references, in order.
pub fn plan(object: &Meta, states: &[OwnerState], has_dependents: bool) -> Step {
    let any_owner = |state: OwnerState| states.contains(&state);
    if states.is_empty() || !any_owner(OwnerState::Dangling) && !any_owner(OwnerState::Waiting) {
        return Step::Keep;
    }

    if any_owner(OwnerState::Solid) {
        let stale = object.owner_references.iter().zip(states).filter(|(_, state)| **state != OwnerState::Solid);
        return Step::RemoveOwners(stale.map(|(owner, _)| owner.uid.clone()).collect());
    }

    let has_finalizer = |finalizer: &str| object.finalizers.iter().any(|name| name == finalizer);
    Step::Delete(if any_owner(OwnerState::Waiting) && has_dependents {
        PropagationPolicy::Foreground
    } else if has_finalizer(ORPHAN) {
        PropagationPolicy::Orphan
    } else if has_finalizer(FOREGROUND) {
        PropagationPolicy::Foreground
    } else {
        PropagationPolicy::Background
    })
}

#[cfg(test)]
mod tests {
    use OwnerState::{Dangling, Solid, Waiting};
    use PropagationPolicy::{Background, Foreground, Orphan};

    use super::*;
    use crate::inventory::Owner;

    #[test]
    fn object_is_deleted_only_without_solid_owner() {
        let cases: [(&[OwnerState], &[&str], bool, Step); 9] = [
            (&[], &[], false, Step::Keep),
            (&[Solid], &[], false, Step::Keep),
            (&[Solid, Dangling], &[], false, Step::RemoveOwners(vec!["1".to_owned()])),
            (&[Waiting, Solid], &[], true, Step::RemoveOwners(vec!["0".to_owned()])),
            (&[Dangling], &[], false, Step::Delete(Background)),
            (&[Dangling], &[ORPHAN], false, Step::Delete(Orphan)),
            (&[Dangling], &[FOREGROUND], false, Step::Delete(Foreground)),
            (&[Waiting], &[], true, Step::Delete(Foreground)),
            (&[Waiting], &[], false, Step::Delete(Background)),
        ];

        for (states, finalizers, has_dependents, step) in cases {
            let owners = (0..states.len()).map(|uid| Owner { uid: uid.to_string(), ..Owner::default() });
            let object = Meta {
                owner_references: owners.collect(),
                finalizers: finalizers.iter().map(|name| (*name).to_owned()).collect(),
                ..Meta::default()
            };
            assert_eq!(plan(&object, states, has_dependents), step, "{states:?} {finalizers:?} {has_dependents}");
        }
    }
}
