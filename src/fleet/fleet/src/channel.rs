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
}
