//! Validated repository names and references. They are safe to use in store keys, file names, URLs and headers.

use std::fmt;

use oci::Digest;

use crate::error::Error;

/// A repository name: path components of lowercase letters and digits, separated by `.`, `_`, `__` or dashes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(String);

impl Name {
    pub fn parse(text: &str) -> Result<Self, Error> {
        image_reference::is_repository(text).then(|| Self(text.to_owned())).ok_or(Error::InvalidName)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// The tag or digest that identifies a manifest within a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reference {
    Tag(String),
    Digest(Digest),
}

impl Reference {
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text.contains(':') {
            return Ok(Self::Digest(Digest::parse(text)?));
        }

        image_reference::is_tag(text).then(|| Self::Tag(text.to_owned())).ok_or(Error::InvalidTag)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => tag.fmt(formatter),
            Self::Digest(digest) => digest.fmt(formatter),
        }
    }
}
