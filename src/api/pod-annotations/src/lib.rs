//! The annotations with which users configure Pods.
//!
//! One table declares them. It gives each its type, tells known keys from misspelt ones, and generates their reference.

#![forbid(unsafe_code)]

pub mod key_value;
pub mod placement;
pub mod sqlite;
mod table;
mod unknown;
pub mod written_files;

use std::{
    collections::HashMap,
    fmt,
    marker::PhantomData,
    num::{NonZeroU16, NonZeroU32},
    str::FromStr,
};

use apimachinery::{names::is_dns1123_subdomain, quantity::Quantity};

pub use self::{table::*, unknown::unknown_keys};

/// An annotation with values of type `T`. It is displayed as its key.
#[derive(Debug)]
pub struct Annotation<T> {
    /// The key, with its prefix.
    pub key: &'static str,
    value: PhantomData<T>,
}

impl<T> Annotation<T> {
    const fn new(key: &'static str) -> Self {
        Self { key, value: PhantomData }
    }
}

impl<T: Value> Annotation<T> {
    /// Returns the value in a Pod's `annotations`.
    ///
    /// # Errors
    /// Fails if it is not a `T`.
    pub fn get(&self, annotations: &HashMap<String, String>) -> Result<Option<T>, InvalidValue> {
        let invalid = |value: &String| InvalidValue { key: self.key, value: value.clone(), expected: T::EXPECTED };
        annotations.get(self.key).map(|value| value.parse().map_err(|_| invalid(value))).transpose()
    }
}

impl<T> fmt::Display for Annotation<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.key)
    }
}

/// A value of the wrong type.
#[derive(Debug, thiserror::Error)]
#[error("annotation {key}: {value:?} is not {expected}")]
pub struct InvalidValue {
    key: &'static str,
    value: String,
    expected: &'static str,
}

/// A type that [`Annotation::get`] can parse.
pub trait Value: FromStr {
    /// The valid values, as a noun phrase.
    const EXPECTED: &'static str;
}

/// The type of a value that its feature parses, because it refers to the container's volumes, variables or exports.
#[derive(Debug)]
pub enum Text {}

/// A duration.
pub type Seconds = u32;

/// A quantity of bytes that is not negative.
#[derive(Debug, PartialEq, Eq)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let quantity: Quantity = text.parse().map_err(drop)?;
        quantity.value().try_into().map(Self).map_err(drop)
    }
}

impl Value for Size {
    const EXPECTED: &'static str = "a size such as 16Mi";
}

/// The name of a workload in the Pod's namespace.
#[derive(Debug, PartialEq, Eq)]
pub struct AppName(pub String);

impl FromStr for AppName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        is_dns1123_subdomain(text).is_empty().then(|| Self(text.to_owned())).ok_or(())
    }
}

impl Value for AppName {
    const EXPECTED: &'static str = "the name of an app in the Pod's namespace";
}

impl Value for Seconds {
    const EXPECTED: &'static str = "a number of seconds";
}

impl Value for NonZeroU32 {
    const EXPECTED: &'static str = "a positive integer";
}

impl Value for NonZeroU16 {
    const EXPECTED: &'static str = "a number from 1 to 65535";
}

impl Value for bool {
    const EXPECTED: &'static str = "true or false";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_absent_parsed_or_rejected_with_its_key() {
        let quota = |value: &str| DEAD_LETTER_QUOTA.get(&[(DEAD_LETTER_QUOTA.to_string(), value.to_owned())].into());

        assert_eq!(DEAD_LETTER_QUOTA.get(&HashMap::new()).unwrap(), None);
        assert_eq!(quota("2Ki").unwrap(), Some(Size(2048)));
        assert_eq!(
            quota("-1").unwrap_err().to_string(),
            r#"annotation coracle.dev/dead-letter-quota: "-1" is not a size such as 16Mi"#
        );
    }

    #[test]
    fn app_name_cannot_select_another_namespace() {
        assert_eq!("chat".parse(), Ok(AppName("chat".to_owned())));
        assert_eq!("default/chat".parse::<AppName>(), Err(()));
    }
}
