//! A connection's subscription to a topic.

use crate::{Error, check_topic, publish::Meta};

/// A subscription to one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// The topic's name.
    pub topic: String,
    /// The ID of the last item that the client has.
    pub previous_id: Option<String>,
    /// All of them must pass an item.
    pub filters: Vec<Filter>,
}

impl Subscription {
    pub(crate) fn new<'a>(
        topic: String,
        previous_id: Option<String>,
        filters: impl Iterator<Item = &'a str>,
    ) -> Result<Self, Error> {
        let mut filters: Vec<_> = filters.map(Filter::parse).collect::<Result<_, _>>()?;
        filters.sort_unstable();
        filters.dedup();
        filters.shrink_to_fit();
        Ok(Self { topic: check_topic(topic)?, previous_id, filters })
    }
}

/// A condition on the metadata of an item and the `user` of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filter {
    /// `skip-self`: the user is not the item's `sender`.
    SkipSelf,
    /// `skip-users`: the user is not among the item's `skip_users`.
    SkipUsers,
}

impl Filter {
    fn parse(name: &str) -> Result<Self, Error> {
        match name {
            "skip-self" => Ok(Self::SkipSelf),
            "skip-users" => Ok(Self::SkipUsers),
            _ => Err(Error::Unsupported("filter", name.to_owned())),
        }
    }

    /// Returns whether an item with `meta` must not reach `user`.
    pub fn skips(self, meta: &Meta, user: &str) -> bool {
        match self {
            Self::SkipSelf => meta.sender == user,
            Self::SkipUsers => meta.skip_users.split(',').any(|skipped| skipped.trim() == user),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_skip_only_the_named_users() {
        let meta = Meta { sender: "ann".to_owned(), skip_users: "bo, cy".to_owned() };
        let skipped = |filter: Filter| ["ann", "bo", "cy", "c"].map(|user| filter.skips(&meta, user));

        assert_eq!(skipped(Filter::SkipSelf), [true, false, false, false]);
        assert_eq!(skipped(Filter::SkipUsers), [false, true, true, false]);
    }
}
