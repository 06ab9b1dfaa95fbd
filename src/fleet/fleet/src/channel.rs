//! The name of a channel.

use std::{fmt, str::FromStr};

use image_reference::{CLUSTER_REGISTRY, Reference};
use serde::{Deserialize, Serialize};

/// A tag in the hub's registry, written `NAME:TAG`. A site follows at most one tag of each name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Channel {
    /// The repository.
    pub name: String,
    /// The tag, such as `stable`.
    pub tag: String,
}

/// A string is not the name of a channel.
#[derive(Debug, thiserror::Error)]
#[error("invalid channel {0:?}: expected NAME:TAG in lower case, such as shop:stable")]
pub struct InvalidChannel(String);

impl Channel {
    /// Returns the name of its [`Rollout`](crate::Rollout). That is `NAME.TAG`, unless another channel could have the same.
    pub fn object_name(&self) -> String {
        const SUFFIX_LENGTH: usize = 10;
        const PREFIX_LENGTH_MAX: usize = 40;

        let is_plain = |part: &str| {
            part.split('-')
                .all(|word| !word.is_empty() && word.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit()))
        };
        if is_plain(&self.name) && is_plain(&self.tag) {
            return format!("{}.{}", self.name, self.tag);
        }

        let text = self.to_string();
        let prefix = text.to_ascii_lowercase().replace(|it: char| !it.is_ascii_alphanumeric(), "-");
        format!("{prefix:.PREFIX_LENGTH_MAX$}-{}", crate::short_hash(text.as_bytes(), SUFFIX_LENGTH))
    }
}

impl FromStr for Channel {
    type Err = InvalidChannel;

    fn from_str(text: &str) -> Result<Self, InvalidChannel> {
        let reference = format!("{CLUSTER_REGISTRY}/{text}").parse::<Reference>().ok();
        let parts = text.split_once(':').filter(|_| reference.is_some_and(|it| it.digest().is_none()));
        let (name, tag) = parts.ok_or_else(|| InvalidChannel(text.to_owned()))?;
        Ok(Self { name: name.to_owned(), tag: tag.to_owned() })
    }
}

impl TryFrom<String> for Channel {
    type Error = InvalidChannel;

    fn try_from(text: String) -> Result<Self, InvalidChannel> {
        text.parse()
    }
}

impl From<Channel> for String {
    fn from(channel: Channel) -> Self {
        channel.to_string()
    }
}

impl fmt::Display for Channel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.name, self.tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_is_a_repository_and_a_tag() {
        for text in ["shop:stable", "team/shop:v1.2"] {
            assert_eq!(text.parse::<Channel>().unwrap().to_string(), text);
        }

        let pinned = format!("shop:stable@sha256:{}", "0".repeat(64));
        for text in ["shop", "shop:", ":stable", "Shop:stable", "../shop:stable", "shop:a/b", "shop:a?b", &pinned] {
            assert!(text.parse::<Channel>().is_err(), "{text}");
        }
    }

    #[test]
    fn similar_channels_have_different_object_names() {
        let names = ["shop:stable", "shop:Stable", "a.b:c", "a:b.c", "a/b:c"]
            .map(|it| it.parse::<Channel>().unwrap().object_name());

        assert_eq!(names[0], "shop.stable");
        assert_eq!(std::collections::BTreeSet::from(names).len(), 5);
    }
}
