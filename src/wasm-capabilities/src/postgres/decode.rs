//! Query results, from PostgreSQL's binary format.
//!
//! The guest chooses the server, so no length is trusted. Values are charged as they are decoded, because a `numeric` of
//! ten bytes can have 147,455 digits.

use std::{error::Error as StdError, fmt::Write};

use jiff::{
    SignedDuration,
    civil::{self, DateTime},
};
use tokio_postgres::{
    Row,
    types::{FromSql, Type},
};
use uuid::Uuid;

use super::{
    Error,
    encode::Range,
    v4::{self, Column, DbDataType, DbValue, Interval, RangeBoundKind},
};
use crate::charge::{Charge, ChargeError};

/// Dates and times count from this instant.
const EPOCH: DateTime = civil::datetime(2000, 1, 1, 0, 0, 0, 0);

pub(super) fn column(column: &tokio_postgres::Column) -> Column {
    Column { name: column.name().to_owned(), data_type: data_type(column.type_()) }
}

fn data_type(ty: &Type) -> DbDataType {
    match *ty {
        Type::BOOL => DbDataType::Boolean,
        Type::INT2 => DbDataType::Int16,
        Type::INT4 => DbDataType::Int32,
        Type::INT8 => DbDataType::Int64,
        Type::FLOAT4 => DbDataType::Floating32,
        Type::FLOAT8 => DbDataType::Floating64,
        Type::TEXT | Type::VARCHAR | Type::BPCHAR => DbDataType::Str,
        Type::BYTEA => DbDataType::Binary,
        Type::DATE => DbDataType::Date,
        Type::TIME => DbDataType::Time,
        Type::TIMESTAMP | Type::TIMESTAMPTZ => DbDataType::Datetime,
        Type::UUID => DbDataType::Uuid,
        Type::JSONB => DbDataType::Jsonb,
        Type::NUMERIC => DbDataType::Decimal,
        Type::INT4_RANGE => DbDataType::RangeInt32,
        Type::INT8_RANGE => DbDataType::RangeInt64,
        Type::NUM_RANGE => DbDataType::RangeDecimal,
        Type::INT4_ARRAY => DbDataType::ArrayInt32,
        Type::INT8_ARRAY => DbDataType::ArrayInt64,
        Type::NUMERIC_ARRAY => DbDataType::ArrayDecimal,
        Type::TEXT_ARRAY | Type::VARCHAR_ARRAY | Type::BPCHAR_ARRAY => DbDataType::ArrayStr,
        Type::INTERVAL => DbDataType::Interval,
        _ => DbDataType::Other(ty.name().to_owned()),
    }
}

pub(super) fn decode_row(row: &Row, charge: &mut Charge) -> Result<v4::Row, Error> {
    charge.grow(size_of::<v4::Row>() + row.len() * size_of::<DbValue>())?;
    let mut values = Vec::with_capacity(row.len());
    for (index, column) in row.columns().iter().enumerate() {
        let value = match row.try_get(index) {
            Ok(Some(Raw(bytes))) => decode(column.type_(), bytes, charge),
            Ok(None) => Ok(DbValue::DbNull),
            Err(_) => Err(DecodeError::Malformed),
        };
        values.push(value.map_err(|error| match error {
            DecodeError::Memory(error) => error.into(),
            error => Error::ValueConversionFailed(format!("failed to convert column {:?}: {error}", column.name())),
        })?);
    }
    Ok(values)
}

/// The undecoded bytes of a value of any type.
struct Raw<'a>(&'a [u8]);

impl<'a> FromSql<'a> for Raw<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn StdError + Sync + Send>> {
        Ok(Self(raw))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

#[derive(Debug, thiserror::Error)]
enum DecodeError {
    #[error("the server sent a malformed value")]
    Malformed,
    #[error("the date is outside the years -9999 to 9999")]
    DateOutOfRange,
    #[error("the array has more than one dimension")]
    MultidimensionalArray,
    #[error(transparent)]
    Memory(#[from] ChargeError),
}

type Decoded<T> = Result<T, DecodeError>;

/// Decodes one element of an array or range.
type Decoder<T> = fn(&[u8], &mut Charge) -> Decoded<T>;

fn decode(ty: &Type, mut raw: &[u8], charge: &mut Charge) -> Decoded<DbValue> {
    Ok(match data_type(ty) {
        DbDataType::Boolean => DbValue::Boolean(take(&mut raw)? != [0]),
        DbDataType::Int8 => DbValue::Int8(i8::from_be_bytes(take(&mut raw)?)),
        DbDataType::Int16 => DbValue::Int16(i16::from_be_bytes(take(&mut raw)?)),
        DbDataType::Int32 => DbValue::Int32(int32(raw, charge)?),
        DbDataType::Int64 => DbValue::Int64(int64(raw, charge)?),
        DbDataType::Floating32 => DbValue::Floating32(f32::from_be_bytes(take(&mut raw)?)),
        DbDataType::Floating64 => DbValue::Floating64(f64::from_be_bytes(take(&mut raw)?)),
        DbDataType::Str => DbValue::Str(string(raw, charge)?),
        DbDataType::Binary => DbValue::Binary(bytes(raw, charge)?),
        DbDataType::Date => {
            let days = i64::from(int32(raw, charge)?);
            let (year, month, day, ..) = datetime(SignedDuration::from_hours(days * 24))?;
            DbValue::Date((year, month, day))
        }
        DbDataType::Time => {
            let micros = int64(raw, charge)?;
            let (.., hour, minute, second, nanos) = datetime(SignedDuration::from_micros(micros))?;
            // A `time` can be 24:00:00.
            DbValue::Time((if micros == 86_400_000_000 { 24 } else { hour }, minute, second, nanos))
        }
        DbDataType::Datetime | DbDataType::Timestamp => {
            DbValue::Datetime(datetime(SignedDuration::from_micros(int64(raw, charge)?))?)
        }
        DbDataType::Uuid => DbValue::Uuid(string(Uuid::from_bytes(take(&mut raw)?).to_string().as_bytes(), charge)?),
        DbDataType::Jsonb => match raw {
            [1, json @ ..] => DbValue::Jsonb(bytes(json, charge)?),
            _ => return Err(DecodeError::Malformed),
        },
        DbDataType::Decimal => DbValue::Decimal(decimal(raw, charge)?),
        DbDataType::RangeInt32 => DbValue::RangeInt32(range(raw, charge, int32, 0)?),
        DbDataType::RangeInt64 => DbValue::RangeInt64(range(raw, charge, int64, 0)?),
        DbDataType::RangeDecimal => DbValue::RangeDecimal(range(raw, charge, decimal, "0".to_owned())?),
        DbDataType::ArrayInt32 => DbValue::ArrayInt32(array(raw, charge, int32)?),
        DbDataType::ArrayInt64 => DbValue::ArrayInt64(array(raw, charge, int64)?),
        DbDataType::ArrayDecimal => DbValue::ArrayDecimal(array(raw, charge, decimal)?),
        DbDataType::ArrayStr => DbValue::ArrayStr(array(raw, charge, string)?),
        DbDataType::Interval => DbValue::Interval(Interval {
            micros: i64::from_be_bytes(take(&mut raw)?),
            days: i32::from_be_bytes(take(&mut raw)?),
            months: i32::from_be_bytes(take(&mut raw)?),
        }),
        DbDataType::Other(_) => DbValue::Unsupported(bytes(raw, charge)?),
    })
}

fn take<const N: usize>(raw: &mut &[u8]) -> Decoded<[u8; N]> {
    let (head, rest) = raw.split_first_chunk().ok_or(DecodeError::Malformed)?;
    *raw = rest;
    Ok(*head)
}

/// Takes a length-prefixed element. A negative length is NULL.
fn take_element<'a>(raw: &mut &'a [u8]) -> Decoded<Option<&'a [u8]>> {
    let Ok(len) = usize::try_from(i32::from_be_bytes(take(raw)?)) else { return Ok(None) };
    raw.split_off(..len).map(Some).ok_or(DecodeError::Malformed)
}

fn int32(mut raw: &[u8], _: &mut Charge) -> Decoded<i32> {
    take(&mut raw).map(i32::from_be_bytes)
}

fn int64(mut raw: &[u8], _: &mut Charge) -> Decoded<i64> {
    take(&mut raw).map(i64::from_be_bytes)
}

fn bytes(raw: &[u8], charge: &mut Charge) -> Decoded<Vec<u8>> {
    charge.grow(raw.len())?;
    Ok(raw.to_vec())
}

fn string(raw: &[u8], charge: &mut Charge) -> Decoded<String> {
    String::from_utf8(bytes(raw, charge)?).map_err(|_| DecodeError::Malformed)
}

fn datetime(since_epoch: SignedDuration) -> Decoded<(i32, u8, u8, u8, u8, u8, u32)> {
    let value = EPOCH.checked_add(since_epoch).map_err(|_| DecodeError::DateOutOfRange)?;
    let [month, day, hour, minute, second] =
        [value.month(), value.day(), value.hour(), value.minute(), value.second()].map(i8::unsigned_abs);
    Ok((value.year().into(), month, day, hour, minute, second, value.subsec_nanosecond().unsigned_abs()))
}

/// Formats a `numeric`: a header and digits in base 10,000, of which the first is multiplied by 10,000^`weight`.
fn decimal(mut raw: &[u8], charge: &mut Charge) -> Decoded<String> {
    let _count: [u8; 2] = take(&mut raw)?;
    let weight = isize::from(i16::from_be_bytes(take(&mut raw)?));
    let sign = u16::from_be_bytes(take(&mut raw)?);
    let scale = usize::from(u16::from_be_bytes(take(&mut raw)?));
    charge.grow(4 * weight.max(0).unsigned_abs() + scale + "-Infinity".len())?;

    let mut text = match sign {
        0x0000 => String::new(),
        0x4000 => "-".to_owned(),
        0xc000 => return Ok("NaN".to_owned()),
        0xd000 => return Ok("Infinity".to_owned()),
        0xf000 => return Ok("-Infinity".to_owned()),
        _ => return Err(DecodeError::Malformed),
    };

    // Leading and trailing zero digits are not sent.
    let (digits, _) = raw.as_chunks();
    let digit = |index: isize| {
        usize::try_from(index).ok().and_then(|index| digits.get(index)).map_or(0, |digit| u16::from_be_bytes(*digit))
    };
    let _ = write!(text, "{}", if weight < 0 { 0 } else { digit(0) });
    for index in 1..=weight {
        let _ = write!(text, "{:04}", digit(index));
    }

    if scale > 0 {
        text.push('.');
        let end = text.len() + scale;
        for index in (weight + 1..).take(scale.div_ceil(4)) {
            let _ = write!(text, "{:04}", digit(index));
        }
        text.truncate(end);
    }
    Ok(text)
}

/// Decodes a range. The interface has no empty range, so that becomes `[zero, zero)`.
fn range<T: Clone>(mut raw: &[u8], charge: &mut Charge, element: Decoder<T>, zero: T) -> Decoded<Range<T>> {
    const EMPTY: u8 = 0x01;
    const LOWER_INCLUSIVE: u8 = 0x02;
    const UPPER_INCLUSIVE: u8 = 0x04;
    const LOWER_UNBOUNDED: u8 = 0x08;
    const UPPER_UNBOUNDED: u8 = 0x10;

    let [flags] = take::<1>(&mut raw)?;
    if flags & EMPTY != 0 {
        return Ok((Some((zero.clone(), RangeBoundKind::Inclusive)), Some((zero, RangeBoundKind::Exclusive))));
    }

    let mut bound = |inclusive: u8, unbounded: u8| -> Decoded<_> {
        if flags & unbounded != 0 {
            return Ok(None);
        }
        let value = element(take_element(&mut raw)?.ok_or(DecodeError::Malformed)?, charge)?;
        Ok(Some((value, if flags & inclusive != 0 { RangeBoundKind::Inclusive } else { RangeBoundKind::Exclusive })))
    };
    Ok((bound(LOWER_INCLUSIVE, LOWER_UNBOUNDED)?, bound(UPPER_INCLUSIVE, UPPER_UNBOUNDED)?))
}

fn array<T>(mut raw: &[u8], charge: &mut Charge, element: Decoder<T>) -> Decoded<Vec<Option<T>>> {
    match u32::from_be_bytes(take(&mut raw)?) {
        0 => return Ok(Vec::new()),
        // The rest of the header is the flags, the element type, the length and the first index.
        1 => take::<16>(&mut raw)?,
        _ => return Err(DecodeError::MultidimensionalArray),
    };

    let mut items = Vec::new();
    while !raw.is_empty() {
        charge.grow(size_of::<Option<T>>())?;
        items.push(take_element(&mut raw)?.map(|raw| element(raw, charge)).transpose()?);
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;
    use crate::testing::TestContainer;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn arbitrary_bytes_decode_within_their_charge(
            ty in select(vec![
                Type::DATE, Type::TIME, Type::TIMESTAMP, Type::UUID, Type::JSONB, Type::NUMERIC, Type::NUM_RANGE,
                Type::INT8_RANGE, Type::NUMERIC_ARRAY, Type::TEXT_ARRAY, Type::INTERVAL,
            ]),
            raw in vec(prop_oneof![8 => Just(0), 2 => Just(1), 1 => Just(0x7f), 1 => Just(0x80), 1 => Just(0xff)], 0..40),
        ) {
            thread_local!(static CONTAINER: TestContainer = TestContainer::new());
            let mut charge = Charge::new(&CONTAINER.with(TestContainer::dyn_host));
            if let Ok(DbValue::Decimal(text)) = decode(&ty, &raw, &mut charge) {
                // Only an invalid digit above 9999 takes a fifth character.
                prop_assert!(text.len() <= charge.used() + raw.len());
            }
        }
    }
}
