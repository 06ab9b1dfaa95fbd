//! Queries on a guest's connection.

use std::{
    mem,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::sleep,
};
use tokio_postgres::{Row, RowStream, Statement};

use super::{
    Error, QueryError,
    decode::{column, decode_row},
    encode::Parameter,
    session::Session,
    v4::{self, Column, ParameterValue, RowSet},
};
use crate::{
    charge::Charge,
    database::{Batch, Lease},
};

/// A stream stops reading from the server when a batch of this size waits for the guest.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// How long a query may run on after the guest dropped its result. `INSERT ... RETURNING` must not be cut short.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A guest's connection. It returns to the pool when its streams have ended too.
#[derive(Clone)]
pub struct Connection {
    session: Arc<Lease<Session>>,
    /// The number of calls and result futures that wait for the server.
    waiters: watch::Sender<usize>,
}

pub(super) struct StreamedRows {
    pub(super) columns: Vec<Column>,
    pub(super) batches: mpsc::Receiver<Batch<v4::Row>>,
    /// Resolves after the last row was received from the server.
    pub(super) result: BoxFuture<'static, Result<(), Error>>,
}

/// The end of a stream, and the charge for an error's messages until the guest reads it.
type Outcome = (Result<(), Error>, Option<Charge>);

impl Connection {
    pub(super) fn new(lease: Lease<Session>) -> Self {
        Self { session: Arc::new(lease), waiters: watch::Sender::new(0) }
    }

    async fn start(self, sql: String, values: Vec<ParameterValue>) -> Result<Query, Error> {
        let text = telemetry::Scope::current().map(|_| sql.clone()).unwrap_or_default();
        let attributes = [("db.system.name", "postgresql"), ("db.query.text", &text)];
        telemetry::in_span("postgresql query", &attributes, Query::start(self, sql, values)).await
    }

    /// Returns the number of affected rows.
    pub(super) async fn execute(self, sql: String, values: Vec<ParameterValue>) -> Result<u64, Error> {
        let mut query = self.start(sql, values).await?;
        query.drain().await?;
        Ok(query.rows.rows_affected().unwrap_or(0))
    }

    pub(super) async fn query(self, sql: String, values: Vec<ParameterValue>) -> Result<RowSet, Error> {
        let mut query = self.start(sql, values).await?;
        let mut batch = query.new_batch();
        let columns = query.columns();
        while let Some(row) = query.next().await? {
            batch.rows.push(decode_row(&row, &mut batch.charge)?);
        }
        Ok(RowSet { columns, rows: batch.rows })
    }

    /// Returns the rows as the server sends them.
    pub(super) async fn stream(self, sql: String, values: Vec<ParameterValue>) -> Result<StreamedRows, Error> {
        let waiters = self.waiters.clone();
        let query = self.start(sql, values).await?;
        let columns = query.columns();

        let (batch_sender, batches) = mpsc::channel(1);
        let (result_sender, result) = oneshot::channel();
        tokio::spawn(query.forward(batch_sender, result_sender));
        let result = async move {
            let _waiter = Waiter::new(waiters);
            let cancelled = || Error::QueryFailed(QueryError::Text("query cancelled".to_owned()));
            result.await.map_or_else(|_| Err(cancelled()), |(result, _charge)| result)
        };
        Ok(StreamedRows { columns, batches, result: result.boxed() })
    }
}

/// Counts towards [`Connection::waiters`] until it is dropped.
struct Waiter(watch::Sender<usize>);

impl Waiter {
    fn new(waiters: watch::Sender<usize>) -> Self {
        waiters.send_modify(|count| *count += 1);
        Self(waiters)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// A call that the server is working on. If it is dropped unfinished, the connection is not reused.
struct Call {
    session: Arc<Lease<Session>>,
    waiter: Waiter,
}

impl Call {
    fn new(connection: Connection) -> Self {
        connection.session.unfinished.fetch_add(1, Ordering::Relaxed);
        Self { session: connection.session, waiter: Waiter::new(connection.waiters) }
    }

    fn finish(&self) {
        self.session.unfinished.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records a reply. An error finishes the call.
    fn received<T>(&self, reply: Result<T, tokio_postgres::Error>) -> Result<T, Error> {
        self.session.meter.message_received();
        reply.map_err(|error| {
            self.finish();
            self.session.query_error(&error)
        })
    }
}

/// A running statement. The fields that close it precede the call, whose drop can start the connection's reset.
struct Query {
    rows: Pin<Box<RowStream>>,
    statement: Statement,
    call: Call,
}

impl Query {
    async fn start(connection: Connection, sql: String, values: Vec<ParameterValue>) -> Result<Self, Error> {
        let parameters = values.into_iter().map(Parameter::new).collect::<Result<Vec<_>, _>>()?;
        let size = sql.len() + parameters.iter().map(Parameter::size).sum::<usize>();
        let _charge = Charge::of(&connection.session.host, size)?;

        let call = Call::new(connection);
        let Session { client, meter, preparer, .. } = &**call.session;
        let statement = call.received(preparer.prepare(client, meter, &sql).await?)?;
        if let Err(error) = Parameter::check(&parameters, statement.params()) {
            call.finish();
            return Err(error);
        }

        let rows = call.received(client.query_raw(&statement, parameters).await)?;
        Ok(Self { rows: Box::pin(rows), statement, call })
    }

    fn columns(&self) -> Vec<Column> {
        self.statement.columns().iter().map(column).collect()
    }

    fn new_batch(&self) -> Batch<v4::Row> {
        Batch { rows: Vec::new(), charge: Charge::new(&self.call.session.host) }
    }

    /// Returns the next row. Cancel safe. Must not be called after the end or an error.
    async fn next(&mut self) -> Result<Option<Row>, Error> {
        let row = self.rows.next().await.transpose();
        let row = self.call.received(row)?;
        if row.is_none() {
            self.call.finish();
        }
        Ok(row)
    }

    async fn drain(&mut self) -> Result<(), Error> {
        while self.next().await?.is_some() {}
        Ok(())
    }

    /// Sends the rows in batches, and the outcome.
    ///
    /// A slow reader applies backpressure to the server. That would deadlock a guest that waits for another query or for
    /// the outcome before it has read all rows, so from then on the rest is buffered.
    async fn forward(mut self, batches: mpsc::Sender<Batch<v4::Row>>, mut outcome: oneshot::Sender<Outcome>) {
        let mut waiters = self.call.waiter.0.subscribe();
        let mut backpressure = true;
        let mut batch = self.new_batch();

        let result = loop {
            let full = backpressure && batch.charge.used() >= MAX_BATCH_BYTES;
            tokio::select! {
                biased;
                () = batches.closed() => {
                    let abandoned = outcome.closed().then(|()| sleep(DRAIN_TIMEOUT));
                    tokio::select! {
                        result = self.drain() => break result,
                        () = abandoned => return,
                    }
                }
                Ok(slot) = batches.reserve(), if !batch.rows.is_empty() => {
                    slot.send(mem::replace(&mut batch, self.new_batch()));
                }
                _ = waiters.wait_for(|&count| count > 1).map(drop), if full => backpressure = false,
                row = self.next(), if !full => {
                    match row.and_then(|row| row.map(|row| decode_row(&row, &mut batch.charge)).transpose()) {
                        Ok(Some(row)) => batch.rows.push(row),
                        end => break end.map(drop),
                    }
                }
            }
        };

        let size = result.as_ref().err().map_or(0, |error| format!("{error:?}").len());
        let charge = Charge::of(&self.call.session.host, size);
        drop(self);
        let _ = outcome.send(charge.map_or_else(|error| (Err(error.into()), None), |charge| (result, Some(charge))));
        let _ = batches.send(batch).await;
    }
}
