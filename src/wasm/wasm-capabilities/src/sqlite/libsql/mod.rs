//! A database on a libSQL server, which Spin's runtime configuration selects.
//!
//! Each guest connection is a stream of [Hrana 3](hrana) over HTTP. A stream is a SQLite connection on the server. Every response has a
//! new baton, with which the next request continues the stream. The server closes an idle stream and rolls back its transaction.

mod hrana;
mod server;
#[cfg(test)]
mod test_server;
#[cfg(test)]
mod tests;

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use sqlite_client::statement::{is_rollback, starts_with};
use tokio::{
    runtime::Handle,
    sync::{Mutex, OwnedSemaphorePermit},
    task::spawn_blocking,
    time::timeout,
};
use url::Url;

use self::hrana::Request;
pub(super) use self::server::Server;
use super::{
    schema::Statement,
    session::{Output, Query},
};
use crate::{
    Host,
    charge::{Charge, ChargeError},
};

/// sqld expires an idle stream after this long, so a later `close` is pointless.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("failed to query the libSQL server {server}: {source}")]
    Fetch { server: String, source: io::Error },
    #[error("the libSQL server rejected the token ({status}: {message}); check it in the runtime configuration")]
    Unauthorized { status: StatusCode, message: String },
    #[error("the libSQL server responded with {status}: {message}")]
    Status { status: StatusCode, message: String },
    #[error(
        "the libSQL server has closed the connection and rolled back its transaction; run ROLLBACK and start again"
    )]
    StreamClosed,
    #[error("the connection to the libSQL server was lost during a transaction; run ROLLBACK and start again")]
    TransactionLost,
    #[error("invalid response from the libSQL server: {0}")]
    InvalidResponse(String),
    #[error("libSQL's protocol cannot transfer an infinite number")]
    Infinite,
    #[error(
        "libSQL cannot enforce foreign keys for only a part of a file; move the DELETE on line {0} to a file of its own"
    )]
    PartialForeignKeys(usize),
    #[error("{message}")]
    Statement { message: String, is_full: bool },
    #[error("the request to the libSQL server was cancelled")]
    Cancelled,
    #[error(transparent)]
    Memory(#[from] ChargeError),
}

impl Error {
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Fetch { .. } | Self::StreamClosed | Self::TransactionLost => true,
            Self::Status { status, .. } => status.is_server_error(),
            _ => false,
        }
    }
}

/// A guest's connection. Its calls run one at a time, in order.
#[derive(Clone)]
pub(super) struct Connection(Arc<Mutex<Stream>>);

struct Stream {
    host: Arc<dyn Host>,
    server: Arc<Server>,
    /// `None` if no stream is open on the server.
    position: Option<Position>,
    transaction: Transaction,
    last_insert_rowid: i64,
    changes: u64,
    runtime: Handle,
    /// Held until the server has closed the stream, so that it limits the streams there too.
    permit: Option<OwnedSemaphorePermit>,
}

/// The values with which a request continues a stream.
struct Position {
    baton: String,
    url: Url,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transaction {
    None,
    Open,
    /// Statements fail until the guest rolls back. On a new stream, each would commit by itself.
    Lost,
}

impl Connection {
    /// Creates a connection. As in Spin, the first statement makes the first request.
    pub(super) fn new(host: Arc<dyn Host>, server: Arc<Server>, permit: OwnedSemaphorePermit) -> Self {
        Self(Arc::new(Mutex::new(Stream {
            host,
            server,
            position: None,
            transaction: Transaction::None,
            last_insert_rowid: 0,
            changes: 0,
            runtime: Handle::current(),
            permit: Some(permit),
        })))
    }

    pub(super) async fn execute(&self, query: &Query) -> Result<Output, Error> {
        self.call(Request::Execute { sql: &query.sql, parameters: &query.parameters }).await
    }

    /// Begins a write transaction. Its foreign key setting cannot change, so it is on only if all of `statements` need it.
    pub(super) async fn begin_script(&self, statements: &[Statement]) -> Result<(), Error> {
        if statements.iter().all(|statement| statement.enforces_foreign_keys) {
            return self.begin(true).await;
        }

        let may_cascade =
            |statement: &&Statement| statement.enforces_foreign_keys && starts_with(&statement.sql, &["DELETE"]);
        if let Some(statement) = statements.iter().find(may_cascade) {
            return Err(Error::PartialForeignKeys(statement.line));
        }
        self.begin(false).await
    }

    /// Begins a write transaction. The pragma is in the same request, because an idle stream can expire.
    pub(super) async fn begin(&self, enforces_foreign_keys: bool) -> Result<(), Error> {
        let setting = if enforces_foreign_keys { "ON" } else { "OFF" };
        self.call(Request::Sequence(&format!("PRAGMA foreign_keys = {setting}; BEGIN IMMEDIATE"))).await.map(drop)
    }

    /// Runs `statements` in one request.
    pub(super) async fn run_script(&self, statements: &[Statement]) -> Result<(), Error> {
        let sql: String = statements.iter().map(|statement| statement.sql.as_str()).collect();
        if sql.is_empty() { Ok(()) } else { self.call(Request::Sequence(&sql)).await.map(drop) }
    }

    /// A connection that still runs a cancelled call counts as in a transaction.
    pub(super) fn is_in_transaction(&self) -> bool {
        !self.0.try_lock().is_ok_and(|stream| stream.transaction == Transaction::None)
    }

    pub(super) async fn last_insert_rowid(&self) -> i64 {
        self.0.lock().await.last_insert_rowid
    }

    pub(super) async fn changes(&self) -> u64 {
        self.0.lock().await.changes
    }

    async fn call(&self, request: Request<'_>) -> Result<Output, Error> {
        let mut stream = self.0.clone().lock_owned().await;
        if stream.transaction == Transaction::Lost {
            if !matches!(request, Request::Execute { sql, .. } if is_rollback(sql)) {
                return Err(Error::TransactionLost);
            }
            stream.transaction = Transaction::None;
            return Ok(Output::empty(Charge::new(&stream.host)));
        }

        loop {
            let baton = stream.position.as_ref().map(|position| position.baton.as_str());
            let body = hrana::encode(baton, request, Charge::new(&stream.host))?;

            // The task outlives a cancelled call, because only the response has the baton that can close the stream.
            let exchange = tokio::spawn(async move {
                let result = stream.exchange(body).await;
                (stream, result)
            });
            stream = match exchange.await.map_err(|_| Error::Cancelled)? {
                // The statement did not run. The next attempt has no baton, so it cannot fail in this way.
                (stream, Err(Error::StreamClosed)) if stream.transaction == Transaction::None => stream,
                (_, result) => return result,
            };
        }
    }
}

impl Stream {
    async fn exchange(&mut self, body: Bytes) -> Result<Output, Error> {
        // The stream and its transaction are lost unless a valid response arrives.
        let position = self.position.take();
        if self.transaction == Transaction::Open {
            self.transaction = Transaction::Lost;
        }

        let response = self.server.post(&*self.host, position.as_ref(), body).await?;
        let host = self.host.clone();
        let decode = move || {
            let _meter = host.meter_thread();
            let _charge = Charge::of(&host, response.len())?;
            hrana::decode(&response, Charge::new(&host))
        };
        let response = spawn_blocking(decode).await.map_err(|_| Error::Cancelled)??;

        let url = match response.base_url {
            Some(base_url) => self.server.redirect(&base_url)?,
            None => position.map_or_else(|| self.server.url().clone(), |position| position.url),
        };
        self.position = response.baton.map(|baton| Position { baton, url });
        self.transaction = match (response.is_autocommit, &self.position) {
            (true, _) => Transaction::None,
            (false, Some(_)) => Transaction::Open,
            (false, None) => Transaction::Lost,
        };

        let result = response.result?;
        self.changes = result.changes;
        self.last_insert_rowid = result.last_insert_rowid.unwrap_or(self.last_insert_rowid);
        Ok(result.output)
    }
}

impl Drop for Stream {
    /// Closes the stream, so that the server releases its locks at once.
    fn drop(&mut self) {
        let Some(position) = self.position.take() else { return };
        let host = self.host.clone();
        let server = self.server.clone();
        let permit = self.permit.take();
        self.runtime.spawn(async move {
            let _permit = permit;
            let body = hrana::encode_close(&position.baton);
            if let Ok(Err(error)) = timeout(CLOSE_TIMEOUT, server.post(&*host, Some(&position), body)).await {
                tracing::debug!(%error, "failed to close a libSQL stream; it will expire");
            }
        });
    }
}
