//! The JSON messages of Hrana 3 over HTTP, as `docs/HRANA_3_SPEC.md` in libSQL's repository specifies them.
//!
//! Each pipeline has one request, followed by `get_autocommit`. Arrays are decoded one element at a time, so that memory is charged as it
//! is allocated. For the same reason there are no tagged enums, whose content serde buffers.

use std::{borrow::Cow, fmt, io};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, SeqAccess, Visitor},
};
use serde_json::{json, value::RawValue};

use super::Error;
use crate::{
    charge::{Charge, ChargeError},
    sqlite::{
        bindings::{RowResult, Value},
        session::Output,
        truncate,
    },
};

pub(super) const PIPELINE_PATH: &str = "v3/pipeline";
/// Bounds the values that a stream holds between requests. sqld's batons have 64 bytes.
const BATON_BYTES_MAX: usize = 8 << 10;
/// The part of an HTTP error's body that is read.
const FAILURE_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy)]
pub(super) enum Request<'a> {
    /// One statement.
    Execute { sql: &'a str, parameters: &'a [Value] },
    /// Statements without parameters, which run until one fails. Their rows are discarded.
    Sequence(&'a str),
}

/// The response to a pipeline.
pub(super) struct Response {
    /// `None` if the server has closed the stream.
    pub baton: Option<String>,
    pub base_url: Option<String>,
    pub is_autocommit: bool,
    /// An error here leaves the stream usable.
    pub result: Result<StatementResult, Error>,
}

pub(super) struct StatementResult {
    pub output: Output,
    pub changes: u64,
    pub last_insert_rowid: Option<i64>,
}

/// The body of an HTTP error.
pub(super) struct Failure {
    pub message: String,
    pub is_expired: bool,
}

/// Encodes a pipeline. The bytes hold `charge` until they are dropped.
pub(super) fn encode(baton: Option<&str>, request: Request<'_>, charge: Charge) -> Result<Bytes, Error> {
    let request = match request {
        Request::Execute { sql, parameters } => {
            if parameters.iter().any(|value| matches!(value, Value::Real(real) if real.is_infinite())) {
                return Err(Error::Infinite);
            }
            StreamRequest::Execute { stmt: Stmt { sql, args: parameters, want_rows: true } }
        }
        Request::Sequence(sql) => StreamRequest::Sequence { sql },
    };

    let mut buffer = Buffer { bytes: Vec::new(), charge, error: None };
    let pipeline = PipelineRequest { baton, requests: [request, StreamRequest::GetAutocommit] };
    serde_json::to_writer(&mut buffer, &pipeline).map_err(|_| buffer.error.unwrap_or(ChargeError::TooLarge))?;
    Ok(Bytes::from_owner(buffer))
}

pub(super) fn encode_close(baton: &str) -> Bytes {
    json!({"baton": baton, "requests": [{"type": "close"}]}).to_string().into()
}

/// Decodes the response to [`encode`]'s pipeline. The rows hold `charge`.
pub(super) fn decode(body: &[u8], charge: Charge) -> Result<Response, Error> {
    let PipelineResponse { baton, base_url, results: [result, autocommit] } =
        serde_json::from_slice(body).map_err(invalid)?;
    if [&baton, &base_url].into_iter().flatten().any(|value| value.len() > BATON_BYTES_MAX) {
        return Err(invalid("the baton or base_url is too long"));
    }

    let is_autocommit = autocommit.into_result()?.is_autocommit.ok_or_else(|| invalid("is_autocommit is missing"))?;
    let result = result.into_result().and_then(|response| decode_result(response.result, charge));
    Ok(Response { baton, base_url, is_autocommit, result })
}

/// Decodes an `Error` structure. Any other body, such as a proxy's page, becomes the message.
pub(super) fn decode_failure(body: &[u8]) -> Failure {
    let body = &body[..body.len().min(FAILURE_BYTES_MAX)];
    match serde_json::from_slice::<ErrorBody<'_>>(body) {
        Ok(error) => Failure { is_expired: error.has_code("STREAM_EXPIRED"), message: error.message.into_owned() },
        Err(_) => Failure { is_expired: false, message: String::from_utf8_lossy(body).trim().to_owned() },
    }
}

#[derive(Serialize)]
struct PipelineRequest<'a> {
    baton: Option<&'a str>,
    requests: [StreamRequest<'a>; 2],
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum StreamRequest<'a> {
    Execute { stmt: Stmt<'a> },
    Sequence { sql: &'a str },
    GetAutocommit,
}

#[derive(Serialize)]
struct Stmt<'a> {
    sql: &'a str,
    #[serde(serialize_with = "serialize_arguments")]
    args: &'a [Value],
    want_rows: bool,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Argument<'a> {
    Null,
    Integer { value: String },
    Float { value: f64 },
    Text { value: &'a str },
    Blob { base64: String },
}

fn serialize_arguments<S: Serializer>(values: &[Value], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(values.iter().map(|value| match value {
        Value::Null => Argument::Null,
        Value::Integer(integer) => Argument::Integer { value: integer.to_string() },
        // SQLite binds NaN as NULL.
        Value::Real(real) if real.is_nan() => Argument::Null,
        Value::Real(real) => Argument::Float { value: *real },
        Value::Text(text) => Argument::Text { value: text },
        Value::Blob(blob) => Argument::Blob { base64: STANDARD_NO_PAD.encode(blob) },
    }))
}

/// A request's body, which counts against the container's memory.
struct Buffer {
    bytes: Vec<u8>,
    charge: Charge,
    error: Option<ChargeError>,
}

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Err(error) = self.charge.grow(bytes.len()) {
            self.error = Some(error);
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Deserialize)]
struct PipelineResponse<'a> {
    baton: Option<String>,
    base_url: Option<String>,
    #[serde(borrow)]
    results: [StreamResult<'a>; 2],
}

#[derive(Deserialize)]
struct StreamResult<'a> {
    #[serde(borrow)]
    response: Option<StreamResponse<'a>>,
    #[serde(borrow)]
    error: Option<ErrorBody<'a>>,
}

#[derive(Deserialize)]
struct StreamResponse<'a> {
    /// Set for `execute`.
    #[serde(borrow)]
    result: Option<StmtResult<'a>>,
    /// Set for `get_autocommit`.
    is_autocommit: Option<bool>,
}

#[derive(Deserialize)]
struct ErrorBody<'a> {
    /// sqld's own errors, such as those of authentication, use the other name.
    #[serde(borrow, alias = "error")]
    message: Cow<'a, str>,
    code: Option<String>,
}

#[derive(Deserialize)]
struct StmtResult<'a> {
    #[serde(borrow)]
    cols: &'a RawValue,
    #[serde(borrow)]
    rows: &'a RawValue,
    affected_row_count: u64,
    last_insert_rowid: Option<&'a str>,
}

#[derive(Deserialize)]
struct Col {
    name: Option<String>,
}

#[derive(Deserialize)]
struct TypedValue<'a> {
    r#type: &'a str,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    base64: Option<String>,
}

impl<'a> StreamResult<'a> {
    fn into_result(self) -> Result<StreamResponse<'a>, Error> {
        match (self.response, self.error) {
            (_, Some(error)) => {
                Err(Error::Statement { is_full: error.has_code("SQLITE_FULL"), message: truncate(&error.message) })
            }
            (Some(response), None) => Ok(response),
            (None, None) => Err(invalid("a result has neither a response nor an error")),
        }
    }
}

impl ErrorBody<'_> {
    fn has_code(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }
}

fn decode_result(result: Option<StmtResult<'_>>, charge: Charge) -> Result<StatementResult, Error> {
    let mut output = Output::empty(charge);
    let Some(result) = result else { return Ok(StatementResult { output, changes: 0, last_insert_rowid: None }) };

    let Output { columns, batch } = &mut output;
    for_each(result.cols, |column: Col| {
        let name = column.name.unwrap_or_default();
        batch.charge.add_string(&name)?;
        columns.push(name);
        Ok(())
    })?;

    for_each(result.rows, |row: &RawValue| {
        batch.charge.grow(size_of::<RowResult>() + columns.len() * size_of::<Value>())?;
        let mut values = Vec::with_capacity(columns.len());
        for_each(row, |value: TypedValue<'_>| {
            if values.len() == columns.len() {
                return Err(invalid("a row has too many values"));
            }
            values.push(decode_value(value, &mut batch.charge)?);
            Ok(())
        })?;

        if values.len() < columns.len() {
            return Err(invalid("a row has too few values"));
        }
        batch.rows.push(RowResult { values });
        Ok(())
    })?;

    let last_insert_rowid = result.last_insert_rowid.map(str::parse).transpose().map_err(invalid)?;
    Ok(StatementResult { output, changes: result.affected_row_count, last_insert_rowid })
}

fn decode_value(typed: TypedValue<'_>, charge: &mut Charge) -> Result<Value, Error> {
    Ok(match (typed.r#type, typed.value.map(RawValue::get), typed.base64) {
        ("null", ..) => Value::Null,
        ("integer", Some(json), _) => {
            Value::Integer(serde_json::from_str::<&str>(json).map_err(invalid)?.parse().map_err(invalid)?)
        }
        // serde_json's own parser can be off by one unit in the last place.
        ("float", Some(json), _) => Value::Real(json.parse().map_err(invalid)?),
        ("float", None, _) => return Err(Error::Infinite),
        ("text", Some(json), _) => {
            charge.grow(json.len())?;
            Value::Text(serde_json::from_str(json).map_err(invalid)?)
        }
        ("blob", _, Some(base64)) => {
            charge.grow(base64::decoded_len_estimate(base64.len()))?;
            Value::Blob(STANDARD_NO_PAD.decode(base64.trim_end_matches('=')).map_err(invalid)?)
        }
        _ => return Err(invalid("a value has an unknown type or no content")),
    })
}

/// Calls `visit` with each element of a JSON array, until it fails.
fn for_each<'a, T: Deserialize<'a>>(
    array: &'a RawValue,
    mut visit: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error> {
    struct Elements<'f, T>(&'f mut dyn FnMut(T) -> bool);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Elements<'_, T> {
        type Value = ();

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
            while let Some(element) = elements.next_element()? {
                if !(self.0)(element) {
                    return Err(de::Error::custom("stopped"));
                }
            }
            Ok(())
        }
    }

    let mut visited = Ok(());
    let parsed = array.deserialize_seq(Elements(&mut |element: T| {
        visited = visit(element);
        visited.is_ok()
    }));
    visited.and(parsed.map_err(invalid))
}

fn invalid(cause: impl fmt::Display) -> Error {
    Error::InvalidResponse(truncate(&cause.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestContainer;

    /// The fields are those of the specification, and the statistics that sqld adds.
    pub(super) const RESPONSE: &str = r#"{"baton": "b", "base_url": null, "results": [
        {"type": "ok", "response": {"type": "execute", "result": {
            "cols": [{"name": "a", "decltype": "TEXT"}, {"name": null, "decltype": null}],
            "rows": [
                [{"type": "integer", "value": "-9223372036854775808"}, {"type": "float", "value": 2}],
                [{"type": "text", "value": "\"\u00e9"}, {"type": "null"}],
                [{"type": "blob", "base64": "/w"}, {"type": "blob", "base64": "\/w=="}]
            ],
            "affected_row_count": 3, "last_insert_rowid": "7", "replication_index": "1", "rows_read": 3}}},
        {"type": "ok", "response": {"type": "get_autocommit", "is_autocommit": false}}]}"#;

    fn charge() -> Charge {
        Charge::new(&TestContainer::new().dyn_host())
    }

    #[test]
    fn request_has_the_specified_form() {
        let parameters = [Value::Integer(1), Value::Real(0.5), Value::Real(f64::NAN), Value::Blob(vec![255])];
        let body = encode(Some("b"), Request::Execute { sql: "?", parameters: &parameters }, charge()).expect("a body");

        let args = json!([
            {"type": "integer", "value": "1"},
            {"type": "float", "value": 0.5},
            {"type": "null"},
            {"type": "blob", "base64": "/w"},
        ]);
        let execute = json!({"type": "execute", "stmt": {"sql": "?", "args": args, "want_rows": true}});
        let expected = json!({"baton": "b", "requests": [execute, {"type": "get_autocommit"}]});
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&body).expect("JSON"), expected);
    }

    #[test]
    fn response_of_the_specified_form_is_decoded() {
        let response = decode(RESPONSE.as_bytes(), charge()).expect("a response");
        assert_eq!(response.baton.as_deref(), Some("b"));
        assert!(!response.is_autocommit);

        let result = response.result.expect("a result");
        let values: Vec<_> = result.output.batch.rows.iter().flat_map(|row| &row.values).collect();
        let expected = r#"[Integer(-9223372036854775808), Real(2.0), Text("\"é"), Null, Blob([255]), Blob([255])]"#;
        assert_eq!(format!("{values:?}").replace("Value::", ""), expected);
        assert_eq!(result.output.columns, ["a", ""]);
        assert_eq!((result.changes, result.last_insert_rowid), (3, Some(7)));
    }

    #[test]
    fn malformed_rows_are_rejected() {
        for replacement in ["", r#", {"type": "null"}, {"type": "null"}"#, r#", {"type": "date"}"#, ", 1"] {
            let body = RESPONSE.replace(r#", {"type": "null"}"#, replacement);
            let result = decode(body.as_bytes(), charge()).expect("a response").result;
            assert!(matches!(result, Err(Error::InvalidResponse(_))), "{replacement}");
        }
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;

    use super::*;
    use crate::testing::TestContainer;

    #[test]
    fn hrana_response() {
        let host = TestContainer::new().dyn_host();
        Fuzzer::new("hrana_response", [tests::RESPONSE, r#"{"message": "m", "code": "STREAM_EXPIRED"}"#]).run(
            |input| {
                decode_failure(input);
                let result = decode(input, Charge::new(&host)).and_then(|response| response.result);
                result.map(drop).map_err(|error| error.to_string())
            },
        );
    }
}
