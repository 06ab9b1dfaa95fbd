//! The adapters for the versions before `spin:postgres@4`, which have fewer types and unstructured errors.

use wasmtime::component::Resource;

use super::{
    bindings::{Reply, rdbms_types as rdbms, v1, v2, v3, v4},
    connection::Connection,
    target::Target,
};
use crate::{CapabilitiesCtxView, configured};

/// Converts between two enums. The listed variants have the same name in both, and any match arms follow.
macro_rules! convert {
    ($from:ty => $to:ty: $($variant:ident $(($payload:ident))?),*; $($arms:tt)*) => {
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                type Source = $from;
                match value {
                    $(Source::$variant $(($payload))? => Self::$variant $(($payload))?,)*
                    $($arms)*
                }
            }
        }
    };
}

// PostgreSQL has no unsigned integers.
convert!(rdbms::ParameterValue => v4::ParameterValue:
    Boolean(v), Int8(v), Int16(v), Int32(v), Int64(v), Floating32(v), Floating64(v), Str(v), Binary(v), DbNull;
    rdbms::ParameterValue::Uint8(v) => Self::Int16(v.into()),
    rdbms::ParameterValue::Uint16(v) => Self::Int32(v.into()),
    rdbms::ParameterValue::Uint32(v) => Self::Int64(v.into()),
    rdbms::ParameterValue::Uint64(v) => Self::Decimal(v.to_string()),
);
convert!(v4::DbValue => rdbms::DbValue:
    Boolean(v), Int8(v), Int16(v), Int32(v), Int64(v), Floating32(v), Floating64(v), Str(v), Binary(v), DbNull;
    _ => Self::Unsupported,
);
convert!(v4::DbDataType => rdbms::DbDataType:
    Boolean, Int8, Int16, Int32, Int64, Floating32, Floating64, Str, Binary;
    _ => Self::Other,
);

convert!(v3::ParameterValue => v4::ParameterValue:
    Boolean(v), Int8(v), Int16(v), Int32(v), Int64(v), Floating32(v), Floating64(v), Str(v), Binary(v), Date(v), Time(v),
    Datetime(v), Timestamp(v), DbNull;
);
convert!(v4::DbValue => v3::DbValue:
    Boolean(v), Int8(v), Int16(v), Int32(v), Int64(v), Floating32(v), Floating64(v), Str(v), Binary(v), Date(v), Time(v),
    Datetime(v), Timestamp(v), DbNull;
    _ => Self::Unsupported,
);
convert!(v4::DbDataType => v3::DbDataType:
    Boolean, Int8, Int16, Int32, Int64, Floating32, Floating64, Str, Binary, Date, Time, Datetime, Timestamp;
    _ => Self::Other,
);

convert!(v4::Error => rdbms::Error:
    ConnectionFailed(v), BadParameter(v), ValueConversionFailed(v), Other(v);
    v4::Error::QueryFailed(v4::QueryError::Text(text)) => Self::QueryFailed(text),
    v4::Error::QueryFailed(v4::QueryError::DbError(error)) => Self::QueryFailed(error.as_text),
);
convert!(rdbms::Error => v1::PgError:
    ConnectionFailed(v), BadParameter(v), QueryFailed(v), ValueConversionFailed(v);
    rdbms::Error::Other(text) => Self::OtherError(text),
);

fn convert_all<A, B: From<A>>(values: Vec<A>) -> Vec<B> {
    values.into_iter().map(B::from).collect()
}

/// Implements the connection resource of `$version`, whose value types are in `$types`.
macro_rules! connection_resource {
    ($version:ident, $types:ident) => {
        impl From<v4::RowSet> for $types::RowSet {
            fn from(set: v4::RowSet) -> Self {
                let column = |v4::Column { name, data_type }| $types::Column { name, data_type: data_type.into() };
                Self {
                    columns: set.columns.into_iter().map(column).collect(),
                    rows: set.rows.into_iter().map(convert_all).collect(),
                }
            }
        }

        impl $version::Host for CapabilitiesCtxView<'_> {}

        impl $version::HostConnection for CapabilitiesCtxView<'_> {
            async fn open(&mut self, address: String) -> Reply<Resource<Connection>, rdbms::Error> {
                Ok(v4::HostConnection::open(self, address).await?.map_err(Into::into))
            }

            async fn query(
                &mut self,
                this: Resource<Connection>,
                sql: String,
                values: Vec<$types::ParameterValue>,
            ) -> Reply<$types::RowSet, rdbms::Error> {
                let result = v4::HostConnection::query(self, this, sql, convert_all(values)).await?;
                Ok(result.map(Into::into).map_err(Into::into))
            }

            async fn execute(
                &mut self,
                this: Resource<Connection>,
                sql: String,
                values: Vec<$types::ParameterValue>,
            ) -> Reply<u64, rdbms::Error> {
                Ok(v4::HostConnection::execute(self, this, sql, convert_all(values)).await?.map_err(Into::into))
            }

            async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
                v4::HostConnection::drop(self, this).await
            }
        }
    };
}

connection_resource!(v2, rdbms);
connection_resource!(v3, v3);

impl rdbms::Host for CapabilitiesCtxView<'_> {}

impl v1::Host for CapabilitiesCtxView<'_> {
    async fn query(
        &mut self,
        address: String,
        sql: String,
        values: Vec<rdbms::ParameterValue>,
    ) -> Reply<rdbms::RowSet, v1::PgError> {
        let postgres = configured(&self.state.container.postgres)?;
        let query = async { postgres.open(Target::parse(&address)?).await?.query(sql, convert_all(values)).await };
        Ok(query.await.map(Into::into).map_err(|error| rdbms::Error::from(error).into()))
    }

    async fn execute(
        &mut self,
        address: String,
        sql: String,
        values: Vec<rdbms::ParameterValue>,
    ) -> Reply<u64, v1::PgError> {
        let postgres = configured(&self.state.container.postgres)?;
        let execute = async { postgres.open(Target::parse(&address)?).await?.execute(sql, convert_all(values)).await };
        Ok(execute.await.map_err(|error| rdbms::Error::from(error).into()))
    }
}
