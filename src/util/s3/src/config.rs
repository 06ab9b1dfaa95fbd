//! `s3://` URLs, and the `AWS_*` variables that select a server.

use std::{fmt, str::FromStr};

use rusty_s3::{Bucket, Credentials, UrlStyle};
use url::Url;

const SCHEME: &str = "s3://";
const DEFAULT_REGION: &str = "us-east-1";
const KEY_BYTES_MAX: usize = 1024;
const DEFAULT_DNS_SUFFIX: &str = "amazonaws.com";
/// The region prefixes and DNS suffixes of the other AWS partitions.
const PARTITIONS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
];

/// An invalid setting. No message contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The `s3://` URL is malformed.
    #[error("expected s3://BUCKET or s3://BUCKET/PREFIX, without credentials or a query")]
    Location,
    /// A required variable is unset or empty.
    #[error("{0} is not set")]
    Missing(&'static str),
    /// The endpoint is malformed.
    #[error("AWS_ENDPOINT_URL must be an http:// or https:// URL")]
    Endpoint,
    /// The region is malformed.
    #[error("AWS_REGION must be a name such as eu-west-1")]
    Region,
}

/// A bucket and a path in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    bucket: String,
    /// Empty, or ends with a slash.
    prefix: String,
}

impl Location {
    /// Returns `None` if `text` has another scheme, and so may be a file path.
    pub fn parse_if_url(text: &str) -> Option<Result<Self, ConfigError>> {
        text.starts_with(SCHEME).then(|| text.parse())
    }

    /// Returns the parent and the last segment of the path, unless that is empty.
    pub fn split_last(&self) -> Option<(Self, &str)> {
        let path = self.prefix.strip_suffix('/')?;
        let (prefix, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        Some((Self { bucket: self.bucket.clone(), prefix: prefix.to_owned() }, name))
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }
}

impl FromStr for Location {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let rest = text.strip_prefix(SCHEME).ok_or(ConfigError::Location)?.trim_end_matches('/');
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !is_name(bucket) || !is_valid_key(rest) || rest.contains('?') {
            return Err(ConfigError::Location);
        }

        let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
        Ok(Self { bucket: bucket.to_owned(), prefix })
    }
}

/// The URL ends with a slash.
impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{SCHEME}{}/{}", self.bucket, self.prefix)
    }
}

/// A location with its server and credentials.
pub struct Config {
    pub(crate) location: Location,
    pub(crate) bucket: Bucket,
    pub(crate) credentials: Credentials,
}

impl Config {
    /// Reads the variables of the AWS SDKs through `lookup`. Credentials never come from an instance metadata service.
    ///
    /// # Errors
    /// Fails if a variable is missing or malformed.
    pub fn new(location: Location, lookup: impl Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        // A Secret that was created from a file often ends with a newline.
        let optional = |name| lookup(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
        let required = |name| optional(name).ok_or(ConfigError::Missing(name));

        let key = required("AWS_ACCESS_KEY_ID")?;
        let secret = required("AWS_SECRET_ACCESS_KEY")?;
        let credentials = match optional("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };

        let region = optional("AWS_REGION").or_else(|| optional("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
        if !is_name(&region) {
            return Err(ConfigError::Region);
        }

        // Other servers rarely have wildcard DNS, and the certificate of AWS covers only one label.
        let endpoint = optional("AWS_ENDPOINT_URL_S3").or_else(|| optional("AWS_ENDPOINT_URL"));
        let is_label = !location.bucket.contains(|c: char| c.is_ascii_uppercase() || "._".contains(c));
        let style = if endpoint.is_none() && is_label { UrlStyle::VirtualHost } else { UrlStyle::Path };

        let endpoint = endpoint.unwrap_or_else(|| aws_endpoint(&region));
        let endpoint = Url::parse(&endpoint).map_err(|_| ConfigError::Endpoint)?;
        let bucket =
            Bucket::new(endpoint, style, location.bucket.clone(), region).map_err(|_| ConfigError::Endpoint)?;
        Ok(Self { location, bucket, credentials })
    }
}

fn aws_endpoint(region: &str) -> String {
    let partition = PARTITIONS.iter().find(|(prefix, _)| region.starts_with(prefix));
    format!("https://s3.{region}.{}", partition.map_or(DEFAULT_DNS_SUFFIX, |(_, suffix)| suffix))
}

/// URL parsers and servers remove empty and dot segments, so a key with them could leave its prefix.
pub(crate) fn is_valid_key(key: &str) -> bool {
    key.len() <= KEY_BYTES_MAX && key.split(['/', '\\']).all(|segment| !matches!(segment, "" | "." | ".."))
}

fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}
