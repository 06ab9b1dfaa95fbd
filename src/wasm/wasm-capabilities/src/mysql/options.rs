//! The parameters of a URL: the `mysql` client's `ssl-mode`, and those of `mysql_async`, which Spin uses.

use std::str::FromStr;

use super::Error;
use crate::database::{Scheme, ServerUrl};

const SCHEMES: &[Scheme] = &[Scheme { name: "mysql", port: 3306, tls: false }];
const PARAMETERS: &[&str] = &[
    "ssl-mode",
    "sslmode",
    "sslMode",
    "require_ssl",
    "verify_ca",
    "verify_identity",
    "client_found_rows",
    "wait_timeout",
    "prefer_socket",
    "stmt_cache_size",
    "enable_cleartext_plugin",
    "reset_connection",
    "secure_auth",
    "tcp_nodelay",
];

/// The use of TLS, from the weakest to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SslMode {
    Disabled,
    Unverified,
    VerifyCa,
    VerifyIdentity,
}

pub(super) struct Options {
    pub url: ServerUrl,
    pub ssl_mode: SslMode,
    pub client_found_rows: bool,
    /// In seconds.
    pub wait_timeout: Option<u32>,
}

impl Options {
    pub fn parse(address: &str) -> Result<Self, Error> {
        let url = ServerUrl::parse(address, SCHEMES, PARAMETERS)?;

        // Every value is satisfied: a Unix socket is only a preference, and no statement is cached.
        parameter::<bool>(&url, "prefer_socket")?;
        parameter::<usize>(&url, "stmt_cache_size")?;
        // These cannot be turned off.
        for name in ["enable_cleartext_plugin", "reset_connection", "secure_auth", "tcp_nodelay"] {
            if parameter::<bool>(&url, name)? == Some(false) {
                return Err(Error::UnsupportedValue(name));
            }
        }

        Ok(Self {
            ssl_mode: ssl_mode(&url)?,
            client_found_rows: parameter(&url, "client_found_rows")?.unwrap_or(false),
            wait_timeout: parameter(&url, "wait_timeout")?,
            url,
        })
    }
}

/// Of several modes, the strictest applies.
fn ssl_mode(url: &ServerUrl) -> Result<SslMode, Error> {
    let verify_ca = parameter(url, "verify_ca")?.unwrap_or(true);
    let verify_identity = parameter(url, "verify_identity")?.unwrap_or(true);
    let of_flags = match (parameter(url, "require_ssl")?.unwrap_or(false), verify_ca, verify_identity) {
        (false, _, _) => SslMode::Disabled,
        (true, false, _) => SslMode::Unverified,
        (true, true, false) => SslMode::VerifyCa,
        (true, true, true) => SslMode::VerifyIdentity,
    };

    let modes = url.query.iter().filter(|(name, _)| matches!(name.as_str(), "ssl-mode" | "sslmode" | "sslMode"));
    let modes = modes.map(|(_, mode)| match mode.to_ascii_lowercase().as_str() {
        "disabled" => SslMode::Disabled,
        "verify_ca" => SslMode::VerifyCa,
        // Spin requires TLS and verifies the certificate with any value, also with `preferred` and `required`.
        _ => SslMode::VerifyIdentity,
    });
    Ok(modes.fold(of_flags, Ord::max))
}

fn parameter<T: FromStr>(url: &ServerUrl, name: &'static str) -> Result<Option<T>, Error> {
    url.parameter(name).map(|value| value.parse().map_err(|_| Error::UnsupportedValue(name))).transpose()
}
