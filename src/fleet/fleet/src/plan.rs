//! The pace of a rollout. A publisher stores it in the channel's repository, beside the tag, and so needs no further permission.

use std::{collections::BTreeMap, fmt, str::FromStr};

use oci::{Content, Descriptor, Digest, Document, Repository};
use serde::{Deserialize, Serialize};

use crate::Window;

/// Turns the tag of a channel into that of its plan.
pub const TAG_SUFFIX: &str = ".rollout";
const CONFIG: &[u8] = b"{}";
const CONFIG_TYPE: &str = "application/vnd.coracle.rollout.v1+json";
const ANNOTATION: &str = "dev.coracle.rollout";

/// A number of sites, or a percentage of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[expect(missing_docs, reason = "the type explains them")]
pub enum Amount {
    Sites(u32),
    Percent(u8),
}

/// A string is not an [`Amount`].
#[derive(Debug, thiserror::Error)]
#[error("expected a number of sites, or a percentage such as 25%")]
pub struct InvalidAmount;

/// The options of a rollout. Those that are `None` have the hub's defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Plan {
    /// The sites that have the version after each wave. A last wave for all sites is implied.
    pub waves: Option<Vec<Amount>>,
    /// The failed and degraded sites that do not halt the rollout. A percentage refers to the sites that it has reached.
    pub max_failed: Option<Amount>,
    /// How long the sites must be healthy before the next wave.
    pub soak_seconds: Option<u64>,
    /// The times at which sites may get the version.
    pub window: Option<Window>,
}

/// A publisher's request for the rollout of one version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The hub acts on each ID once.
    pub id: String,
    /// The request is ignored while the channel has another version.
    pub digest: String,
    /// Whether a halted or blocked rollout continues. Publishing the same version again must not have that effect.
    pub resumes: bool,
    /// The options to change.
    pub plan: Plan,
}

impl Amount {
    /// All sites.
    pub const ALL: Self = Self::Percent(100);

    /// Returns the number of sites, rounded down.
    pub fn of(self, total: usize) -> usize {
        match self {
            Self::Sites(count) => count as usize,
            Self::Percent(percent) => total * usize::from(percent) / 100,
        }
    }
}

impl FromStr for Amount {
    type Err = InvalidAmount;

    fn from_str(text: &str) -> Result<Self, InvalidAmount> {
        let amount = match text.trim().strip_suffix('%') {
            Some(percent) => percent.parse().ok().filter(|percent| *percent <= 100).map(Self::Percent),
            None => text.trim().parse().ok().map(Self::Sites),
        };
        amount.ok_or(InvalidAmount)
    }
}

impl TryFrom<String> for Amount {
    type Error = InvalidAmount;

    fn try_from(text: String) -> Result<Self, InvalidAmount> {
        text.parse()
    }
}

impl From<Amount> for String {
    fn from(amount: Amount) -> Self {
        amount.to_string()
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sites(count) => write!(formatter, "{count}"),
            Self::Percent(percent) => write!(formatter, "{percent}%"),
        }
    }
}

impl Plan {
    /// Fills the options that are `None` from `other`.
    pub fn or(self, other: Self) -> Self {
        Self {
            waves: self.waves.or(other.waves),
            max_failed: self.max_failed.or(other.max_failed),
            soak_seconds: self.soak_seconds.or(other.soak_seconds),
            window: self.window.or(other.window),
        }
    }
}

impl Request {
    /// Reads the latest request for the channel `tag`. A malformed one counts as absent.
    pub async fn read(repository: &Repository, tag: &str) -> Result<Option<Self>, oci::Error> {
        let manifest = repository.find(&format!("{tag}{TAG_SUFFIX}")).await?;
        Ok(manifest.and_then(|manifest| serde_json::from_str(manifest.annotations.get(ANNOTATION)?).ok()))
    }

    /// Replaces the request for the channel `tag`.
    pub async fn write(&self, repository: &Repository, tag: &str) -> Result<(), oci::Error> {
        let annotations = BTreeMap::from([(ANNOTATION, serde_json::json!(self).to_string())]);
        let manifest = Document::image(&Descriptor::of(CONFIG_TYPE, CONFIG), &[], &annotations);
        repository.put_blob(Digest::of(CONFIG), &Content::Memory(CONFIG.into())).await?;
        repository.put_manifest(&format!("{tag}{TAG_SUFFIX}"), &manifest).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amount_is_a_count_or_a_percentage() {
        assert_eq!(["0", "7", "25%", " 100% "].map(|text| text.parse::<Amount>().unwrap().of(30)), [0, 7, 7, 30]);
        for text in ["", "%", "-1", "101%", "2.5%", "five"] {
            assert!(text.parse::<Amount>().is_err(), "{text}");
        }
    }
}
