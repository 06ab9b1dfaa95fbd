//! Topic filters, and the routing of messages among the triggers that share a connection.

use sha2::{Digest, Sha256};

use super::is_valid_string;
use crate::broker::BrokerError;

const SHARED_PREFIX: &str = "$share/";
/// The largest variable byte integer.
const IDENTIFIER_MAX: usize = (1 << 28) - 1;

/// The subscription of one trigger.
pub(super) struct Filter {
    pub text: String,
    pub qos: u8,
    /// The subscription identifier. It derives from the text, because a session's queue outlasts changes of the triggers.
    pub identifier: usize,
}

impl Filter {
    pub fn new(text: &str, qos: &str) -> Result<Self, BrokerError> {
        let before_hash = if text == "#" { "" } else { text.strip_suffix("/#").unwrap_or(text) };
        if !is_valid_string(text) || before_hash.split('/').any(|level| level != "+" && level.contains(['+', '#'])) {
            return Err(BrokerError::setting("topic", text, "a wildcard is a whole level, and # is the last one"));
        }
        let qos = match qos {
            "0" => 0,
            "1" | "" => 1,
            "2" => 2,
            _ => return Err(BrokerError::setting("qos", qos, "expected 0, 1 or 2")),
        };

        let digest = Sha256::digest(text);
        let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        Ok(Self { text: text.to_owned(), qos, identifier: hash as usize % IDENTIFIER_MAX + 1 })
    }

    pub fn is_shared(&self) -> bool {
        self.text.starts_with(SHARED_PREFIX)
    }

    fn matches(&self, topic: &str) -> bool {
        let shared = self.text.strip_prefix(SHARED_PREFIX).and_then(|rest| rest.split_once('/'));
        let filter = shared.map_or(self.text.as_str(), |(_group, filter)| filter);
        if topic.starts_with('$') && filter.starts_with(['+', '#']) {
            return false;
        }

        let mut levels = topic.split('/');
        for expected in filter.split('/') {
            if expected == "#" {
                return true;
            }
            if levels.next().is_none_or(|level| expected != "+" && expected != level) {
                return false;
            }
        }
        levels.next().is_none()
    }
}

/// Returns the indices of the filters that a message is for, given its subscription `identifiers`.
///
/// A message that matches none was queued for a trigger that has changed since, and goes to the first.
pub(super) fn route(filters: &[Filter], topic: &str, identifiers: &[usize]) -> Vec<usize> {
    let select = |is_selected: &dyn Fn(&Filter) -> bool| {
        let indices: Vec<_> = (0..filters.len()).filter(|&index| is_selected(&filters[index])).collect();
        (!indices.is_empty()).then_some(indices)
    };
    select(&|filter| identifiers.contains(&filter.identifier))
        .or_else(|| select(&|filter| filter.matches(topic)))
        .unwrap_or_else(|| vec![0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_routed_by_identifier_and_then_by_topic() {
        let filters = ["x", "a/+", "$share/g/a/#", "#", "a/+"].map(|text| Filter::new(text, "1").unwrap());

        assert_eq!(route(&filters, "a/b", &[filters[1].identifier]), [1, 4]);
        assert_eq!(route(&filters, "a/b", &[]), [1, 2, 3, 4]);
        assert_eq!(route(&filters, "a", &[]), [2, 3]);
        assert_eq!(route(&filters, "a/b/c", &[]), [2, 3]);
        assert_eq!(route(&filters, "$SYS/uptime", &[]), [0]);
    }
}
