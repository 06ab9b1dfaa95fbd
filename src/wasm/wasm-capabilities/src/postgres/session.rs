//! A connection to a server: start-up, reset for the next user, and shutdown.

use std::{
    error::Error as StdError,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use component_base::errors::error_chain;
use tokio::{
    net::TcpStream,
    sync::oneshot,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, SimpleQueryMessage, config::TargetSessionAttrs, tls::MakeTlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{
    Error, QueryError,
    prepare::Preparer,
    target::{Server, Target},
};
use crate::{
    Host,
    database::{Metered, Poolable, ReadMeter, explain_tls_error},
};

/// How long a dropped connection may take to shut down cleanly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Clears the session's state, and returns whether that was all of it.
///
/// This is `DISCARD ALL` without `DEALLOCATE ALL`, which would delete the client library's own statements. The two
/// timestamps differ inside a transaction that an earlier message began.
const RESET: &str = "CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ALL; UNLISTEN *; \
    SELECT pg_advisory_unlock_all(); DISCARD PLANS; DISCARD TEMP; DISCARD SEQUENCES; \
    SELECT now() = statement_timestamp() AND NOT EXISTS (SELECT FROM pg_prepared_statements WHERE from_sql)";

type BoxError = Box<dyn StdError + Send + Sync>;

/// A connection that closes on drop, which makes the server roll back.
pub(super) struct Session {
    pub(super) host: Arc<dyn Host>,
    pub(super) client: Client,
    pub(super) meter: ReadMeter,
    pub(super) preparer: Preparer,
    /// Calls that have not finished, including those that were dropped.
    pub(super) unfinished: AtomicUsize,
    target: Target,
    server: Server,
    _close: oneshot::Sender<()>,
}

impl Session {
    /// Connects to the first suitable server of `target`.
    pub(super) async fn connect(host: &Arc<dyn Host>, target: &Target) -> Result<Self, Error> {
        let mut failures = Vec::new();
        for server in &target.servers {
            let cause = match timeout(target.connect_timeout(), Self::connect_to(host, target, server)).await {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(error)) => explain_tls_error(&*error).unwrap_or_else(|| error_chain(&*error)),
                Err(_) => "timed out".to_owned(),
            };
            let hint = match cause.contains("invalid peer certificate") {
                true => ", or set sslmode=disable",
                false => "",
            };
            failures.push(format!("failed to connect to {server}: {cause}{hint}"));
        }
        Err(Error::ConnectionFailed(failures.join("; ")))
    }

    async fn connect_to(host: &Arc<dyn Host>, target: &Target, server: &Server) -> Result<Self, BoxError> {
        let meter = ReadMeter::new(host, <[u8]>::len);
        let socket = meter.wrap(open_socket(&**host, target, server).await?);
        let tls = tls_connector(&**host, target, server)?;
        let (client, driver) = target.config.connect_raw(socket, tls).await?;

        // The driver exits after the client is dropped, but only once the server has replied to everything.
        let (close, closed) = oneshot::channel();
        tokio::spawn(async move {
            let deadline = async {
                let _ = closed.await;
                sleep(CLOSE_TIMEOUT).await;
            };
            tokio::select! {
                _ = driver => {}
                () = deadline => {}
            }
        });

        let session = Self {
            host: host.clone(),
            client,
            meter,
            preparer: Preparer::default(),
            unfinished: AtomicUsize::new(0),
            target: target.clone(),
            server: server.clone(),
            _close: close,
        };
        session.check_session_attrs().await?;
        Ok(session)
    }

    async fn check_session_attrs(&self) -> Result<(), BoxError> {
        let (expected, problem) = match self.target.config.get_target_session_attrs() {
            TargetSessionAttrs::ReadWrite => ("off", "the server is read-only"),
            TargetSessionAttrs::ReadOnly => ("on", "the server is not read-only"),
            _ => return Ok(()),
        };
        if self.returns("SHOW transaction_read_only", expected).await? { Ok(()) } else { Err(problem.into()) }
    }

    /// Returns whether the last row of `sql` starts with `expected`.
    async fn returns(&self, sql: &str, expected: &str) -> Result<bool, tokio_postgres::Error> {
        let messages = self.client.simple_query(sql).await?;
        self.meter.message_received();
        let last = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(last.is_some_and(|row| row.try_get(0).is_ok_and(|value| value == Some(expected))))
    }

    /// Cancels the running query. The server does not notice a closed connection until it has a result to send.
    async fn cancel(&self) -> Result<(), BoxError> {
        let socket = self.meter.wrap(open_socket(&*self.host, &self.target, &self.server).await?);
        let tls = tls_connector(&*self.host, &self.target, &self.server)?;
        Ok(self.client.cancel_token().cancel_query_raw(socket, tls).await?)
    }

    /// Converts the error of a query for the guest.
    pub(super) fn query_error(&self, error: &tokio_postgres::Error) -> Error {
        match (error.as_db_error(), self.meter.error()) {
            (Some(error), _) => Error::QueryFailed(QueryError::DbError(error.into())),
            (None, Some(error)) => error.into(),
            (None, None) => Error::QueryFailed(QueryError::Text(error_chain(error))),
        }
    }
}

impl Poolable for Session {
    type Key = Target;

    fn key(&self) -> &Target {
        &self.target
    }

    fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    async fn reset(&self) -> bool {
        if self.unfinished.load(Ordering::Relaxed) > 0 {
            if let Err(error) = self.cancel().await {
                tracing::debug!(server = %self.server, error, "failed to cancel a PostgreSQL query");
            }
            return false;
        }
        self.meter.is_reusable() && self.returns(RESET, "t").await.unwrap_or(false)
    }
}

async fn open_socket(host: &dyn Host, target: &Target, server: &Server) -> std::io::Result<TcpStream> {
    let socket = host.connect(&server.host, server.port).await?;
    socket.set_nodelay(true)?;
    target.keepalive().apply(&socket)?;
    Ok(socket)
}

type TlsConnector = <MakeRustlsConnect as MakeTlsConnect<Metered<TcpStream>>>::TlsConnect;

fn tls_connector(host: &dyn Host, target: &Target, server: &Server) -> Result<TlsConnector, BoxError> {
    let mut tls = MakeRustlsConnect::new(target.tls_config(host, server)?);
    Ok(MakeTlsConnect::<Metered<TcpStream>>::make_tls_connect(&mut tls, &server.tls_name)?)
}
