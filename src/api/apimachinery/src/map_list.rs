//! Correlates the items of two versions of a list with `x-kubernetes-list-type: map` (upstream: `MapList`).

use std::collections::HashMap;

use serde_json::Value;

/// The items of a list, indexed by their key fields.
pub struct MapList<'a> {
    keys: &'a [Box<str>],
    items: HashMap<Vec<Option<&'a Value>>, &'a Value>,
}

impl<'a> MapList<'a> {
    /// Indexes `items` by the fields `keys`. A missing key field differs from `null`.
    pub fn new(keys: &'a [Box<str>], items: &'a [Value]) -> Self {
        // In reverse, so that the first of several items with the same keys wins.
        Self { keys, items: items.iter().rev().map(|item| (key_values(keys, item), item)).collect() }
    }

    /// Returns the first item that has the same keys as `item`.
    pub fn get(&self, item: &'a Value) -> Option<&'a Value> {
        self.items.get(&key_values(self.keys, item)).copied()
    }
}

fn key_values<'a>(keys: &[Box<str>], item: &'a Value) -> Vec<Option<&'a Value>> {
    keys.iter().map(|key| item.get(&**key)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;

    fn item() -> impl Strategy<Value = Value> {
        let value = prop::sample::select(vec![json!(null), json!(0), json!(0.0), json!(-0.0), json!("0")]);
        vec(("[abc]", value), 0..4).prop_map(Value::from_iter)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn lookup_equals_a_linear_search(items in vec(item(), 0..30), new in item()) {
            let keys = ["a".into(), "b".into()];
            let expected = items.iter().find(|old| old.get("a") == new.get("a") && old.get("b") == new.get("b"));
            prop_assert_eq!(MapList::new(&keys, &items).get(&new), expected);
        }
    }
}
