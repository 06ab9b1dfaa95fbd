//! Query parameters.
//!
//! Most are sent in text format. The server then parses them as the type that the statement expects, so an `int32` fits a
//! `bigint`, a string fits an enum, and a decimal keeps all its digits.

use std::{error::Error as StdError, fmt::Display};

use bytes::BytesMut;
use jiff::{
    Timestamp,
    civil::{Date, DateTime, Time},
    tz::Offset,
};
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};

use super::{
    Error,
    v4::{Interval, ParameterValue, RangeBoundKind},
};

/// A range's lower and upper bound. `None` is unbounded.
pub(super) type Range<T> = (Option<(T, RangeBoundKind)>, Option<(T, RangeBoundKind)>);

#[derive(Debug)]
pub(super) enum Parameter {
    Null,
    Text(String),
    /// A value in the binary format of one type.
    Binary(Type, Vec<u8>),
    /// A number, or the one-byte type `"char"`.
    Int8(i8),
}

impl Parameter {
    pub(super) fn new(value: ParameterValue) -> Result<Self, Error> {
        use ParameterValue as Value;

        Ok(Self::Text(match value {
            Value::DbNull => return Ok(Self::Null),
            Value::Int8(integer) => return Ok(Self::Int8(integer)),
            Value::Binary(bytes) => return Ok(Self::Binary(Type::BYTEA, bytes)),
            Value::Interval(Interval { micros, days, months }) => {
                let bytes = [&micros.to_be_bytes()[..], &days.to_be_bytes(), &months.to_be_bytes()].concat();
                return Ok(Self::Binary(Type::INTERVAL, bytes));
            }
            Value::Boolean(boolean) => boolean.to_string(),
            Value::Int16(integer) => integer.to_string(),
            Value::Int32(integer) => integer.to_string(),
            Value::Int64(integer) => integer.to_string(),
            Value::Floating32(float) => float.to_string(),
            Value::Floating64(float) => float.to_string(),
            Value::Str(text) | Value::Uuid(text) | Value::Decimal(text) => text,
            Value::Jsonb(json) => String::from_utf8(json).map_err(|error| invalid("JSON", error))?,
            Value::Date((year, month, day)) => format_date(date(year, month, day)?, ""),
            Value::Time((hour, minute, second, nanos)) => format!("{:.6}", time(hour, minute, second, nanos)?),
            Value::Datetime((year, month, day, hour, minute, second, nanos)) => {
                format_datetime(date(year, month, day)?.to_datetime(time(hour, minute, second, nanos)?))
            }
            Value::Timestamp(seconds) => {
                let timestamp = Timestamp::from_second(seconds).map_err(|error| invalid("timestamp", error))?;
                format_datetime(Offset::UTC.to_datetime(timestamp))
            }
            Value::RangeInt32(range) => format_range(range),
            Value::RangeInt64(range) => format_range(range),
            Value::RangeDecimal(range) => format_range(range),
            Value::ArrayInt32(items) => format_array(items),
            Value::ArrayInt64(items) => format_array(items),
            Value::ArrayDecimal(items) | Value::ArrayStr(items) => format_array(items),
        }))
    }

    /// Returns the memory in use, in bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Null | Self::Int8(_) => 0,
                Self::Text(text) => text.len(),
                Self::Binary(_, bytes) => bytes.len(),
            }
    }

    /// Checks `parameters` against the types that a statement expects.
    pub(super) fn check(parameters: &[Self], types: &[Type]) -> Result<(), Error> {
        if parameters.len() != types.len() {
            return Err(Error::BadParameter(format!("expected {} parameters, got {}", types.len(), parameters.len())));
        }

        for (number, (parameter, expected)) in (1..).zip(parameters.iter().zip(types)) {
            if let Self::Binary(actual, _) = parameter
                && actual != base_type(expected)
            {
                return Err(Error::BadParameter(format!("expected {expected} for ${number}, got {actual}")));
            }
        }
        Ok(())
    }
}

fn base_type(mut ty: &Type) -> &Type {
    while let tokio_postgres::types::Kind::Domain(base) = ty.kind() {
        ty = base;
    }
    ty
}

impl ToSql for Parameter {
    fn to_sql(&self, ty: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn StdError + Sync + Send>> {
        match self {
            Self::Null => return Ok(IsNull::Yes),
            Self::Text(text) => out.extend_from_slice(text.as_bytes()),
            Self::Binary(_, bytes) => out.extend_from_slice(bytes),
            Self::Int8(integer) if *ty == Type::CHAR => out.extend_from_slice(&integer.to_be_bytes()),
            Self::Int8(integer) => out.extend_from_slice(integer.to_string().as_bytes()),
        }
        Ok(IsNull::No)
    }

    fn encode_format(&self, ty: &Type) -> Format {
        match self {
            Self::Binary(..) => Format::Binary,
            Self::Int8(_) if *ty == Type::CHAR => Format::Binary,
            _ => Format::Text,
        }
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

fn invalid(what: &str, cause: impl Display) -> Error {
    Error::BadParameter(format!("invalid {what}: {cause}"))
}

fn date(year: i32, month: u8, day: u8) -> Result<Date, Error> {
    let date = || Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok();
    date().ok_or_else(|| invalid("date", format_args!("{year}-{month}-{day}")))
}

fn time(hour: u8, minute: u8, second: u8, nanos: u32) -> Result<Time, Error> {
    let [h, m, s] = [hour, minute, second].map(|field| i8::try_from(field).ok());
    let time = || Time::new(h?, m?, s?, nanos.try_into().ok()?).ok();
    time().ok_or_else(|| invalid("time", format_args!("{hour}:{minute}:{second}.{nanos:09}")))
}

/// Formats `date` followed by `time`. PostgreSQL has no year 0, and writes the era last.
fn format_date(date: Date, time: &str) -> String {
    let (year, era) = if date.year() > 0 { (date.year(), "") } else { (1 - date.year(), " BC") };
    format!("{year:04}-{:02}-{:02}{time}{era}", date.month(), date.day())
}

/// Formats a time in UTC. A `timestamp` without time zone ignores the offset.
fn format_datetime(datetime: DateTime) -> String {
    format_date(datetime.date(), &format!(" {:.6}+00", datetime.time()))
}

fn format_range<T: Display>((lower, upper): Range<T>) -> String {
    let lower = match lower {
        Some((value, RangeBoundKind::Inclusive)) => format!("[{}", quote(value)),
        Some((value, RangeBoundKind::Exclusive)) => format!("({}", quote(value)),
        None => "(".to_owned(),
    };
    match upper {
        Some((value, RangeBoundKind::Inclusive)) => format!("{lower},{}]", quote(value)),
        Some((value, RangeBoundKind::Exclusive)) => format!("{lower},{})", quote(value)),
        None => format!("{lower},)"),
    }
}

fn format_array<T: Display>(items: Vec<Option<T>>) -> String {
    let mut text = "{".to_owned();
    for (index, item) in items.into_iter().enumerate() {
        text += if index == 0 { "" } else { "," };
        text += item.map(quote).as_deref().unwrap_or("NULL");
    }
    text + "}"
}

/// Quotes an array element or a range bound.
fn quote(value: impl Display) -> String {
    format!("\"{}\"", value.to_string().replace('\\', "\\\\").replace('"', "\\\""))
}
