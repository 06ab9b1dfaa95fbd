//! Validated repository names and references. They are safe to use in store keys, file names, URLs and headers.

use std::fmt;

use crate::{digest::Digest, error::Error};

const NAME_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

/// A repository name: path components of lowercase letters and digits, separated by `.`, `_`, `__` or dashes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(String);

impl Name {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let valid = text.len() <= NAME_BYTES_MAX && text.split('/').all(is_component);
        valid.then(|| Self(text.to_owned())).ok_or(Error::InvalidName)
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

fn is_component(component: &str) -> bool {
    let alphanumeric = |character: char| matches!(character, 'a'..='z' | '0'..='9');
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    component.starts_with(alphanumeric)
        && component.ends_with(alphanumeric)
        && component.split(alphanumeric).all(is_separator)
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
            return Digest::parse(text).map(Self::Digest);
        }

        let word = |character: char| character.is_ascii_alphanumeric() || character == '_';
        let valid = text.len() <= TAG_BYTES_MAX
            && text.starts_with(word)
            && text.chars().all(|character| word(character) || matches!(character, '.' | '-'));
        valid.then(|| Self::Tag(text.to_owned())).ok_or(Error::InvalidTag)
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
