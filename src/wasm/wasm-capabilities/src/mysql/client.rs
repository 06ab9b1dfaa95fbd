//! The command phase. Every statement is prepared, so parameters never become SQL text.

use std::sync::Arc;

use mysql_common::{
    Value,
    constants::{CapabilityFlags, Command, StatusFlags},
    misc::raw::{RawInt, int::LenEnc},
    packets::{
        Column, ComStmtClose, ComStmtExecuteRequestBuilder, CommonOkPacket, OkPacketDeserializer, OldEofPacket,
        StmtPacket,
    },
    proto::Binary,
    row::RowDeserializer,
    value::ServerSide,
};

use super::{
    Error, ResultSet,
    channel::{Channel, EOF, OK, parse, serialize},
    types::DbValue,
    values,
};
use crate::{
    charge::Charge,
    database::{self, Batch},
};

/// A command fits one frame.
pub(super) const COMMAND_BYTES_MAX: usize = 15 << 20;
const PROTOCOL: CapabilityFlags = CapabilityFlags::CLIENT_PROTOCOL_41;

pub(super) struct Client {
    channel: Channel,
    /// The default database, or empty.
    database: String,
}

impl database::Client for Client {
    fn is_idle(&mut self) -> bool {
        self.channel.is_idle()
    }

    /// A reset keeps the current database. It cannot be unset, so a connection without a default one is not reused.
    async fn reset(&mut self) -> bool {
        let database = self.database.clone();
        !database.is_empty()
            && self.call(Command::COM_RESET_CONNECTION, "").await.is_ok()
            && self.call(Command::COM_INIT_DB, &database).await.is_ok()
            && self.call(Command::COM_QUERY, "SET NAMES utf8mb4").await.is_ok()
    }
}

impl Client {
    pub fn new(channel: Channel, database: String) -> Self {
        Self { channel, database }
    }

    /// Runs a statement, and returns its first result.
    pub async fn query(&mut self, sql: &str, parameters: &[Value], mut charge: Charge) -> Result<ResultSet, Error> {
        let statement: StmtPacket = parse(&self.call(Command::COM_STMT_PREPARE, sql).await?, ())?;
        for count in [statement.num_params(), statement.num_columns()].into_iter().filter(|&count| count > 0) {
            self.read_columns(count.into(), &mut charge).await?;
        }

        let result = self.execute(&statement, parameters, charge).await;
        self.channel.command(&serialize(&ComStmtClose::new(statement.statement_id()))).await?;
        result
    }

    async fn execute(
        &mut self,
        statement: &StmtPacket,
        parameters: &[Value],
        charge: Charge,
    ) -> Result<ResultSet, Error> {
        let expected = statement.num_params().into();
        if parameters.len() != expected {
            return Err(Error::ParameterCount { expected, actual: parameters.len() });
        }
        let (request, _needs_several_frames) =
            ComStmtExecuteRequestBuilder::new(statement.statement_id()).build(parameters);
        self.channel.command(&serialize(&request)).await?;

        let mut result = ResultSet { columns: Vec::new(), batch: Batch { rows: Vec::new(), charge } };
        let mut is_first = true;
        while self.read_result(&mut result, is_first).await?.contains(StatusFlags::SERVER_MORE_RESULTS_EXISTS) {
            is_first = false;
        }
        Ok(result)
    }

    /// A procedure can have several results. Only the first is stored.
    async fn read_result(&mut self, result: &mut ResultSet, is_first: bool) -> Result<StatusFlags, Error> {
        let header = self.channel.read().await?;
        if header.first() == Some(&OK) {
            return Ok(parse::<OkPacketDeserializer<'_, CommonOkPacket>>(&header, PROTOCOL)?
                .into_inner()
                .status_flags());
        }

        let count = *parse::<RawInt<LenEnc>>(&header, ())?;
        let columns = self.read_columns(count, &mut result.batch.charge).await?;
        if is_first {
            result.columns = columns.iter().map(values::column).collect();
        }

        loop {
            let packet = self.channel.read().await?;
            if packet.first() == Some(&EOF) {
                return Ok(parse::<OkPacketDeserializer<'_, OldEofPacket>>(&packet, PROTOCOL)?
                    .into_inner()
                    .status_flags());
            }
            if is_first {
                result.batch.charge.grow(packet.len() + (columns.len() + 1) * size_of::<DbValue>())?;
                let row = parse::<RowDeserializer<ServerSide, Binary>>(&packet, columns.clone())?.into_inner();
                let fields = row.unwrap_raw().into_iter().flatten().zip(&result.columns);
                result.batch.rows.push(fields.map(|(value, column)| values::decode(value, column.data_type)).collect());
            }
        }
    }

    async fn read_columns(&mut self, count: u64, charge: &mut Charge) -> Result<Arc<[Column]>, Error> {
        let mut columns = Vec::new();
        for _ in 0..count {
            let packet = self.channel.read().await?;
            charge.grow(packet.len() + size_of::<Column>())?;
            columns.push(parse(&packet, ())?);
        }

        if self.channel.read().await?.first() == Some(&EOF) { Ok(columns.into()) } else { Err(Error::Protocol) }
    }

    /// Returns the first packet of the response.
    async fn call(&mut self, command: Command, argument: &str) -> Result<Vec<u8>, Error> {
        self.channel.command(&[&[command as u8], argument.as_bytes()].concat()).await?;
        self.channel.read().await
    }
}
