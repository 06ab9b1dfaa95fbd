//! Converts between MySQL's values and Spin's.
//!
//! The interface has no decimals, dates or JSON. Spin fails a query that returns one, and here it is a string.

use mysql_common::{
    Value,
    constants::{ColumnFlags, ColumnType},
    packets,
};

use super::types::{Column, DbDataType, DbValue, ParameterValue};

pub(super) fn encode(parameter: ParameterValue) -> Value {
    match parameter {
        ParameterValue::Boolean(value) => value.into(),
        ParameterValue::Int8(value) => value.into(),
        ParameterValue::Int16(value) => value.into(),
        ParameterValue::Int32(value) => value.into(),
        ParameterValue::Int64(value) => value.into(),
        ParameterValue::Uint8(value) => value.into(),
        ParameterValue::Uint16(value) => value.into(),
        ParameterValue::Uint32(value) => value.into(),
        ParameterValue::Uint64(value) => value.into(),
        ParameterValue::Floating32(value) => value.into(),
        ParameterValue::Floating64(value) => value.into(),
        ParameterValue::Str(value) => value.into(),
        ParameterValue::Binary(value) => value.into(),
        ParameterValue::DbNull => Value::NULL,
    }
}

/// An upper bound of its size in memory and in a packet.
pub(super) fn size(value: &Value) -> usize {
    size_of::<Value>() + if let Value::Bytes(bytes) = value { bytes.len() } else { 0 }
}

pub(super) fn column(column: &packets::Column) -> Column {
    Column { name: column.name_str().into_owned(), data_type: data_type(column) }
}

fn data_type(column: &packets::Column) -> DbDataType {
    let by_sign =
        |signed, unsigned| if column.flags().contains(ColumnFlags::UNSIGNED_FLAG) { unsigned } else { signed };
    match column.column_type() {
        ColumnType::MYSQL_TYPE_TINY => by_sign(DbDataType::Int8, DbDataType::Uint8),
        ColumnType::MYSQL_TYPE_SHORT | ColumnType::MYSQL_TYPE_YEAR => by_sign(DbDataType::Int16, DbDataType::Uint16),
        ColumnType::MYSQL_TYPE_INT24 | ColumnType::MYSQL_TYPE_LONG => by_sign(DbDataType::Int32, DbDataType::Uint32),
        ColumnType::MYSQL_TYPE_LONGLONG => by_sign(DbDataType::Int64, DbDataType::Uint64),
        ColumnType::MYSQL_TYPE_FLOAT => DbDataType::Floating32,
        ColumnType::MYSQL_TYPE_DOUBLE => DbDataType::Floating64,
        ColumnType::MYSQL_TYPE_BIT
        | ColumnType::MYSQL_TYPE_GEOMETRY
        | ColumnType::MYSQL_TYPE_MEDIUM_BLOB
        | ColumnType::MYSQL_TYPE_LONG_BLOB => DbDataType::Binary,
        other if other.is_character_type() && column.flags().contains(ColumnFlags::BINARY_FLAG) => DbDataType::Binary,
        _ => DbDataType::Str,
    }
}

/// The casts are lossless, because the protocol sends an integer in its column's width.
pub(super) fn decode(value: Value, column: &packets::Column) -> DbValue {
    match (value, data_type(column)) {
        (Value::NULL, _) => DbValue::DbNull,
        (Value::Int(value), DbDataType::Int8) => DbValue::Int8(value as i8),
        (Value::Int(value), DbDataType::Int16) => DbValue::Int16(value as i16),
        (Value::Int(value), DbDataType::Int32) => DbValue::Int32(value as i32),
        (Value::Int(value), DbDataType::Uint8) => DbValue::Uint8(value as u8),
        (Value::Int(value), DbDataType::Uint16) => DbValue::Uint16(value as u16),
        (Value::Int(value), DbDataType::Uint32) => DbValue::Uint32(value as u32),
        (Value::Int(value), DbDataType::Uint64) => DbValue::Uint64(value as u64),
        (Value::Int(value), _) => DbValue::Int64(value),
        (Value::UInt(value), _) => DbValue::Uint64(value),
        (Value::Float(value), _) => DbValue::Floating32(value),
        (Value::Double(value), _) => DbValue::Floating64(value),
        (Value::Bytes(bytes), DbDataType::Binary) => DbValue::Binary(bytes),
        (Value::Bytes(bytes), _) => {
            String::from_utf8(bytes).map_or_else(|error| DbValue::Binary(error.into_bytes()), DbValue::Str)
        }
        (Value::Date(year, month, day, ..), _) if column.column_type() == ColumnType::MYSQL_TYPE_DATE => {
            DbValue::Str(format!("{year:04}-{month:02}-{day:02}"))
        }
        (Value::Date(year, month, day, hour, minute, second, micros), _) => {
            DbValue::Str(format!("{year:04}-{month:02}-{day:02} {}", time(hour.into(), minute, second, micros)))
        }
        (Value::Time(is_negative, days, hours, minutes, seconds, micros), _) => {
            let sign = if is_negative { "-" } else { "" };
            DbValue::Str(format!("{sign}{}", time(u64::from(days) * 24 + u64::from(hours), minutes, seconds, micros)))
        }
    }
}

fn time(hours: u64, minutes: u8, seconds: u8, micros: u32) -> String {
    let fraction = if micros == 0 { String::new() } else { format!(".{micros:06}") };
    format!("{hours:02}:{minutes:02}:{seconds:02}{fraction}")
}
