//! Connections to Redis and Valkey servers through the Pod's network.

use std::{fmt, io, sync::Arc, time::Duration};

use redis::{
    AsyncConnectionConfig, ConnectionAddr, IntoConnectionInfo, RedisConnectionInfo, RedisResult, Value,
    aio::MultiplexedConnection,
};
use tokio::task::JoinHandle;
use url::Url;

use crate::{
    Host,
    database::{CONNECT_TIMEOUT, ReadMeter, open_stream},
};

/// A parsed `redis://` or `rediss://` URL. `Display` omits the credentials.
#[derive(Clone)]
pub(crate) struct RedisAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) tls: bool,
    settings: RedisConnectionInfo,
}

/// The message omits the URL, which may hold a password.
#[derive(Debug, thiserror::Error)]
#[error("invalid Redis URL: {0}")]
pub(crate) struct InvalidRedisUrl(String);

impl RedisAddress {
    /// Parses `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DB]`. The schemes `valkey` and `valkeys` are aliases.
    pub(crate) fn parse(url: &str) -> Result<Self, InvalidRedisUrl> {
        let invalid = |reason: &dyn fmt::Display| InvalidRedisUrl(reason.to_string());
        let mut url = Url::parse(url).map_err(|error| invalid(&error))?;
        let tls = match url.scheme() {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err(invalid(&"the scheme must be redis or rediss")),
        };
        if url.fragment().is_some() {
            return Err(invalid(&"fragments such as #insecure are not supported"));
        }

        // The `redis` crate is built without TLS, and would reject the scheme.
        url.set_scheme("redis").map_err(|()| invalid(&"expected a host"))?;
        let info = url.into_connection_info().map_err(|error| invalid(&error))?;
        let ConnectionAddr::Tcp(host, port) = info.addr() else { return Err(invalid(&"expected a host")) };
        Ok(Self {
            host: host.clone(),
            port: *port,
            tls,
            settings: info.redis_settings().clone().set_skip_set_lib_name(),
        })
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls { "rediss" } else { "redis" }
    }

    /// Returns a meter for one connection. It allows for each line of a few bytes becoming a [`Value`].
    pub(crate) fn reply_meter(host: &Arc<dyn Host>) -> ReadMeter {
        ReadMeter::new(host, |received| {
            received.len() + received.iter().filter(|&&byte| byte == b'\r').count() * size_of::<Value>()
        })
    }

    /// Connects and authenticates. Also returns the task that owns the socket, which finishes when the server closes it or
    /// the last clone of the connection is dropped. Replies are charged to `meter`.
    ///
    /// This does not check [`Host::allows_outbound`].
    pub(crate) async fn connect(
        &self,
        host: &dyn Host,
        response_timeout: Duration,
        meter: &ReadMeter,
    ) -> RedisResult<(MultiplexedConnection, JoinHandle<()>)> {
        let connect = async {
            let stream = meter.wrap(open_stream(host, &self.host, self.port, self.tls).await?);
            let config = AsyncConnectionConfig::new().set_response_timeout(Some(response_timeout));
            let (connection, driver) = MultiplexedConnection::new_with_config(&self.settings, stream, config).await?;
            Ok((connection, tokio::spawn(driver)))
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    /// Returns the `AUTH` command, if the URL has credentials.
    pub(crate) fn auth_command(&self) -> Option<redis::Cmd> {
        let mut command = redis::cmd("AUTH");
        command.arg(self.settings.username()).arg(self.settings.password()?);
        Some(command)
    }
}

impl fmt::Display for RedisAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_parsed() {
        let address = RedisAddress::parse("rediss://app:p%40ss@[::1]/3").expect("valid URL");
        assert_eq!((address.to_string().as_str(), address.tls), ("[::1]:6379", true));
        let settings = &address.settings;
        assert_eq!((settings.username(), settings.password(), settings.db()), (Some("app"), Some("p@ss"), 3));
    }

    #[test]
    fn invalid_url_is_rejected_without_revealing_the_password() {
        for url in ["unix:///hunter2", "redis://:hunter2@db/x", "rediss://:hunter2@db#insecure", "hunter2", "redis:"] {
            let error = RedisAddress::parse(url).err().expect(url).to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
