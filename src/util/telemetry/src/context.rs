//! The `traceparent` header of W3C Trace Context.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};

/// The header that carries a [`SpanContext`].
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

const FLAG_SAMPLED: u8 = 1;
const VERSION_INVALID: u8 = 0xff;

/// Identifies a span to its children. `Display` gives the header's value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpanContext {
    /// Shared by all spans of a trace.
    pub trace_id: [u8; 16],
    /// Unique within the trace.
    pub span_id: [u8; 8],
    /// Whether the span is exported.
    pub is_sampled: bool,
}

impl SpanContext {
    /// Parses hexadecimal IDs, neither of which may be zero.
    pub fn from_hex(trace_id: &str, span_id: &str, is_sampled: bool) -> Option<Self> {
        let context = Self { trace_id: decode(trace_id)?, span_id: decode(span_id)?, is_sampled };
        (context.trace_id != [0; 16] && context.span_id != [0; 8]).then_some(context)
    }

    /// Parses the header's value. A later version may have further fields.
    pub fn parse(value: &str) -> Option<Self> {
        let mut fields = value.trim().split('-');
        let [version] = decode(fields.next()?)?;
        let trace_id = fields.next()?;
        let span_id = fields.next()?;
        let [flags] = decode(fields.next()?)?;

        if version == VERSION_INVALID || version == 0 && fields.next().is_some() {
            return None;
        }
        Self::from_hex(trace_id, span_id, flags & FLAG_SAMPLED != 0)
    }

    /// Returns the context in a request's headers, if it is valid.
    pub fn extract(headers: &HeaderMap) -> Option<Self> {
        Self::parse(headers.get(TRACEPARENT)?.to_str().ok()?)
    }

    /// Replaces the context in a request's headers.
    pub fn inject(&self, headers: &mut HeaderMap) {
        // This fails only if the map is full.
        let _ = headers.try_insert(TRACEPARENT, HeaderValue::try_from(self.to_string()).expect("it is ASCII"));
    }
}

impl fmt::Display for SpanContext {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "00-{}-{}-{:02x}",
            hex::encode(self.trace_id),
            hex::encode(self.span_id),
            u8::from(self.is_sampled)
        )
    }
}

fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok().map(|()| bytes)
}
