//! The command phase. Statements are prepared, so parameters never become SQL text.

use std::sync::Arc;

use mysql_common::{
    Value,
    constants::{CapabilityFlags, Command, StatusFlags},
    misc::raw::{RawInt, int::LenEnc},
    packets::{
        Column, ComStmtClose, ComStmtExecuteRequestBuilder, CommonOkPacket, OkPacketDeserializer, OldEofPacket,
        StmtPacket,
    },
    proto::{Binary, Text},
    row::RowDeserializer,
    value::ServerSide,
};

use super::{
    Error, ResultSet,
    channel::{Channel, EOF, OK, parse, serialize},
    handshake,
    options::Options,
    types::{DbDataType, DbValue},
    values,
};
use crate::{
    Host,
    charge::Charge,
    database::{self, Batch},
};

/// A command fits one frame.
pub(super) const COMMAND_BYTES_MAX: usize = 15 << 20;
const PROTOCOL: CapabilityFlags = CapabilityFlags::CLIENT_PROTOCOL_41;
/// The error for a statement that cannot be prepared, such as `BEGIN` in MySQL.
const ER_UNSUPPORTED_PS: u16 = 1295;

/// The encoding of rows. Only prepared statements have the binary one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowFormat {
    Binary,
    Text,
}

pub(super) struct Client {
    channel: Channel,
    /// The default database, or empty.
    database: String,
    wait_timeout: Option<u32>,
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
            && self.start_session().await.is_ok()
    }
}

impl Client {
    pub async fn connect(host: &Arc<dyn Host>, options: &Options) -> Result<Self, Error> {
        let channel = handshake::connect(host, options).await?;
        let mut client = Self { channel, database: options.url.path.clone(), wait_timeout: options.wait_timeout };
        client.start_session().await?;
        Ok(client)
    }

    /// Gives new and reused connections the same settings. The handshake's collation need not be the server's default.
    async fn start_session(&mut self) -> Result<(), Error> {
        let timeout = self.wait_timeout.map(|seconds| format!(", wait_timeout = {seconds}")).unwrap_or_default();
        self.call(Command::COM_QUERY, &format!("SET NAMES utf8mb4{timeout}")).await?;
        Ok(())
    }

    /// Runs a statement, and returns its first result.
    pub async fn query(&mut self, sql: &str, parameters: &[Value], mut charge: Charge) -> Result<ResultSet, Error> {
        let statement: StmtPacket = match self.call(Command::COM_STMT_PREPARE, sql).await {
            Err(Error::Server { code: ER_UNSUPPORTED_PS, .. }) if parameters.is_empty() => {
                self.send(Command::COM_QUERY, sql).await?;
                return self.read_results(RowFormat::Text, charge).await;
            }
            response => parse(&response?, ())?,
        };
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
        self.read_results(RowFormat::Binary, charge).await
    }

    async fn read_results(&mut self, format: RowFormat, charge: Charge) -> Result<ResultSet, Error> {
        let mut result = ResultSet { columns: Vec::new(), batch: Batch { rows: Vec::new(), charge } };
        let mut is_first = true;
        while self.read_result(&mut result, format, is_first).await?.contains(StatusFlags::SERVER_MORE_RESULTS_EXISTS) {
            is_first = false;
        }
        Ok(result)
    }

    /// A procedure can have several results. Only the first is stored.
    async fn read_result(
        &mut self,
        result: &mut ResultSet,
        format: RowFormat,
        is_first: bool,
    ) -> Result<StatusFlags, Error> {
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
            for column in &mut result.columns {
                if format == RowFormat::Text && !matches!(column.data_type, DbDataType::Binary) {
                    column.data_type = DbDataType::Str;
                }
            }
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
                let row = match format {
                    RowFormat::Binary => {
                        parse::<RowDeserializer<ServerSide, Binary>>(&packet, columns.clone())?.into_inner()
                    }
                    RowFormat::Text => {
                        parse::<RowDeserializer<ServerSide, Text>>(&packet, columns.clone())?.into_inner()
                    }
                };
                let fields = row.unwrap_raw().into_iter().flatten().zip(columns.iter());
                result.batch.rows.push(fields.map(|(value, column)| values::decode(value, column)).collect());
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
        self.send(command, argument).await?;
        self.channel.read().await
    }

    async fn send(&mut self, command: Command, argument: &str) -> Result<(), Error> {
        self.channel.command(&[&[command as u8], argument.as_bytes()].concat()).await
    }
}
