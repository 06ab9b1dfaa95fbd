//! Calls `coracle:http/buffered-handler`, which passes a whole request or response as one value.
//!
//! An ordinary request makes about 14 `wasi:http` calls, and in JavaScript or Python those cost more than the app.
//! `adapters/wit/deps/buffered-http.wit` defines the interface and its formats.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http::{
    HeaderName, HeaderValue, StatusCode,
    header::{CONTENT_LENGTH, EXPECT},
};
use http_body::Body;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Incoming;
use parking_lot::Mutex;
use wasmtime::{
    Store,
    component::{Accessor, Instance, Resource, TypedFunc},
};
use wasmtime_wasi::p2::{DynOutputStream, OutputStream, Pollable, StreamError, StreamResult};
use wasmtime_wasi_http::{
    DEFAULT_FORBIDDEN_HEADERS, FieldMap, WasiBody, WasiHttpView, p2::types::HostResponseOutparam,
};

use super::{Request, Response, call::NoResponse, exchange::Responder, full_body};
use crate::instance::InstanceState;

const INTERFACE: &str = "coracle:http/buffered-handler@0.1.0";

const REQUEST_BODY_BYTES_MAX: u64 = 64 << 10;
/// A response is not charged to the memory limit. This is less than an uncharged body of `wasi:http` holds.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Larger headers go through `wasi:http`, whose limit is higher.
const RESPONSE_HEADER_BYTES_MAX: usize = 32 << 10;

type Parameters = (String, Option<Bytes>, Option<Resource<DynOutputStream>>, Option<Resource<HostResponseOutparam>>);

/// Marks a request whose body is a single frame in memory.
#[derive(Clone, Copy)]
struct CompleteBody;

/// Converts a client's request, and marks it if a short body has arrived with its head. `convert` gets a body that is still
/// arriving.
///
/// This must precede the client's timeouts. They would take the poll for a guest that waits for the body.
pub(super) fn prefetch_body(request: http::Request<Incoming>, convert: impl FnOnce(Incoming) -> WasiBody) -> Request {
    let (mut head, mut body) = request.into_parts();
    let is_short = body.size_hint().exact().is_some_and(|length| length <= REQUEST_BODY_BYTES_MAX);
    // A poll would send `100 Continue`, although the guest may reject the request without its body.
    let may_poll = is_short && !head.headers.contains_key(EXPECT);

    let body = match may_poll.then(|| body.frame().now_or_never()).flatten().flatten() {
        Some(Ok(frame)) if frame.is_data() && body.is_end_stream() => {
            head.extensions.insert(CompleteBody);
            full_body(frame.into_data().unwrap_or_default())
        }
        Some(first) => {
            let first = stream::iter([first.map_err(Into::into)]);
            StreamBody::new(first.chain(BodyStream::new(convert(body)))).boxed_unsync()
        }
        None => convert(body),
    };
    Request::from_parts(head, body)
}

/// Creates a request of the host itself, and marks it if its body is short.
pub(super) fn request_with_body(body: Bytes) -> Request {
    let is_short = body.len() as u64 <= REQUEST_BODY_BYTES_MAX;
    let mut request = Request::new(full_body(body));
    if is_short {
        request.extensions_mut().insert(CompleteBody);
    }
    request
}

/// A request in the interface's format.
pub(super) struct BufferedRequest {
    head: String,
    body: Option<Bytes>,
}

impl BufferedRequest {
    /// Takes the body, which then counts as read by the guest. Returns `None` for a request that needs `wasi:http`.
    pub fn take(request: &mut Request) -> Option<Self> {
        let has_body = !request.body().is_end_stream();
        if has_body && request.extensions().get::<CompleteBody>().is_none() {
            return None;
        }

        let head = encode_head(request)?;
        let body = match has_body {
            true => Some(request.body_mut().frame().now_or_never()??.ok()?.into_data().ok()?),
            false => None,
        };
        Some(Self { head, body })
    }
}

/// Returns `None` if a header is not UTF-8.
fn encode_head(request: &Request) -> Option<String> {
    let uri = request.uri();
    let scheme = if uri.scheme_str() == Some("https") { "https" } else { "http" };
    let mut lines = Vec::with_capacity(4 + 2 * request.headers().len());
    lines.extend([request.method().as_str(), scheme, uri.authority()?.as_str(), uri.path_and_query()?.as_str()]);

    for (name, value) in request.headers() {
        if !DEFAULT_FORBIDDEN_HEADERS.contains(name) {
            lines.extend([name.as_str(), str::from_utf8(value.as_bytes()).ok()?]);
        }
    }
    Some(lines.join("\n"))
}

/// Returns `None` if the response is invalid or too long.
fn decode_response(mut message: Bytes) -> Option<Response> {
    if message.len() > RESPONSE_BYTES_MAX {
        return None;
    }
    let mut next_line = || {
        let length = message.iter().position(|byte| *byte == b'\n')?;
        Some(message.split_to(length + 1).split_to(length))
    };

    let status = StatusCode::from_bytes(&next_line()?).ok().filter(|status| !status.is_informational())?;
    let mut headers = FieldMap::new_mutable(RESPONSE_HEADER_BYTES_MAX);
    let mut declared_length = None;
    for _ in 0..parse_decimal(&next_line()?)? {
        let name = HeaderName::from_bytes(&next_line()?).ok()?;
        let value = next_line()?;
        let is_repeated_length = name == CONTENT_LENGTH && declared_length.replace(parse_decimal(&value)?).is_some();
        if is_repeated_length || DEFAULT_FORBIDDEN_HEADERS.contains(&name) {
            return None;
        }
        headers.append_raw(name, HeaderValue::from_maybe_shared(value).ok()?).ok()?;
    }

    match declared_length {
        // A response to `HEAD` has the length of a body that it lacks.
        _ if message.is_empty() => {}
        Some(length) if length == message.len() as u64 => {}
        Some(_) => return None,
        None => {
            headers.append_raw(CONTENT_LENGTH, message.len().into()).ok()?;
        }
    }

    let mut response = Response::new(full_body(message));
    *response.status_mut() = status;
    *response.headers_mut() = headers.into();
    Some(response)
}

/// Unlike `str::parse`, this rejects a sign.
fn parse_decimal(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?.parse().ok()
}

/// The export of one instance.
pub(crate) struct BufferedHandler {
    function: TypedFunc<Parameters, ()>,
    state: Arc<Mutex<State>>,
}

/// The guest's two handles outlive a request, because creating a resource in the guest is costly too.
#[derive(Default)]
struct State {
    /// The current request, until it has a response.
    responder: Option<Responder>,
    guest_has_output: bool,
    guest_has_outparam: bool,
}

impl BufferedHandler {
    /// Returns `None` if the component lacks the export.
    pub(super) fn load(store: &mut Store<InstanceState>, instance: &Instance) -> wasmtime::Result<Option<Self>> {
        let interface = instance.get_export_index(&mut *store, None, INTERFACE);
        let Some(index) = interface.and_then(|it| instance.get_export_index(&mut *store, Some(&it), "handle")) else {
            return Ok(None);
        };
        Ok(Some(Self { function: instance.get_typed_func(store, index)?, state: Arc::default() }))
    }

    pub(super) async fn call(
        &self,
        accessor: &Accessor<InstanceState>,
        request: BufferedRequest,
        responder: Responder,
    ) -> wasmtime::Result<()> {
        let parameters = accessor.with(|mut store| self.begin(store.get(), request, responder))?;
        self.function.call_concurrent(accessor, parameters).await?;

        if let Some(responder) = self.state.lock().responder.take() {
            responder.send(Err(NoResponse::NotSet));
        }
        Ok(())
    }

    /// Directs the guest's handles to `responder`, and creates those that the guest lacks.
    fn begin(
        &self,
        instance: &mut InstanceState,
        request: BufferedRequest,
        responder: Responder,
    ) -> wasmtime::Result<Parameters> {
        let mut state = self.state.lock();
        state.responder = Some(responder);

        let mut output = None;
        if !state.guest_has_output {
            output = Some(instance.table.push::<DynOutputStream>(Box::new(Output(self.state.clone())))?);
            state.guest_has_output = true;
        }

        let mut outparam = None;
        if !state.guest_has_outparam {
            let shared = self.state.clone();
            outparam = Some(instance.http().new_response_outparam_from_callback(move |result| {
                let mut state = shared.lock();
                state.guest_has_outparam = false;
                if let Some(responder) = state.responder.take() {
                    responder.send(result.map_err(|code| NoResponse::ErrorP2(Box::new(code))));
                }
            })?);
            state.guest_has_outparam = true;
        }
        Ok((request.head, request.body, output, outparam))
    }
}

/// The stream on which each write is a whole response.
struct Output(Arc<Mutex<State>>);

impl OutputStream for Output {
    fn write(&mut self, message: Bytes) -> StreamResult<()> {
        let response = decode_response(message).ok_or(StreamError::Closed)?;
        let responder = self.0.lock().responder.take_if(|responder| !responder.is_closed());
        responder.ok_or(StreamError::Closed)?.send(Ok(response));
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(RESPONSE_BYTES_MAX)
    }
}

#[async_trait::async_trait]
impl Pollable for Output {
    async fn ready(&mut self) {}
}

#[cfg(test)]
mod tests {
    use proptest::proptest;

    use super::*;
    use crate::http::exchange;

    fn decode(message: &str) -> Option<Response> {
        decode_response(Bytes::from(message.to_owned()))
    }

    fn request(body: WasiBody, headers: &[(&str, &[u8])]) -> Request {
        let builder = http::Request::post("https://shop:8443/cart?id=1");
        let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value));
        builder.body(body).expect("a valid request")
    }

    #[test]
    fn head_keeps_repeated_headers_and_omits_forbidden_ones() {
        let headers: [(&str, &[u8]); 4] = [("cookie", b"a"), ("host", b"x"), ("cookie", b"b"), ("empty", b"")];

        let buffered = BufferedRequest::take(&mut request(WasiBody::default(), &headers)).expect("a short request");

        assert_eq!(buffered.head, "POST\nhttps\nshop:8443\n/cart?id=1\ncookie\na\ncookie\nb\nempty\n");
        assert_eq!(buffered.body, None);
    }

    #[test]
    fn request_that_needs_wasi_http_keeps_its_body() {
        let unmarked = request(full_body("body"), &[]);
        let mut latin1 = request(full_body("body"), &[("name", b"caf\xe9")]);
        latin1.extensions_mut().insert(CompleteBody);

        for mut request in [unmarked, latin1] {
            assert!(BufferedRequest::take(&mut request).is_none());
            assert_eq!(request.body().size_hint().exact(), Some(4));
        }
    }

    #[tokio::test]
    async fn response_keeps_repeated_headers_and_gets_a_length() {
        let response = decode("201\n2\nset-cookie\na\nset-cookie\nb\nline\n").expect("a valid response");

        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(Vec::from_iter(response.headers().get_all("set-cookie")), ["a", "b"]);
        assert_eq!(response.headers()[CONTENT_LENGTH], "5");
        assert_eq!(response.into_body().collect().await.expect("a body").to_bytes(), "line\n");
    }

    #[test]
    fn response_without_a_body_keeps_its_declared_length() {
        assert_eq!(decode("200\n1\ncontent-length\n7\n").expect("a valid response").headers()[CONTENT_LENGTH], "7");
        assert!(decode("204\n0\n").expect("a valid response").headers().is_empty());
    }

    #[test]
    fn invalid_or_long_responses_are_rejected() {
        let long_body = format!("200\n0\n{}", "x".repeat(RESPONSE_BYTES_MAX));
        let many_headers = format!("200\n30000\n{}", "a\nb\n".repeat(30000));
        for message in [
            "",
            "101\n0\n",
            "2000\n0\n",
            "200\n18446744073709551615\nname\nvalue\n",
            "200\n1\nbad name\nvalue\n",
            "200\n1\nname\nbad\rvalue\n",
            "200\n1\ntransfer-encoding\nchunked\n",
            "200\n1\ncontent-length\n3\nbody",
            "200\n1\ncontent-length\n+4\nbody",
            "200\n2\ncontent-length\n4\ncontent-length\n4\nbody",
            &long_body,
            &many_headers,
        ] {
            assert!(decode(message).is_none(), "{message:.60}");
        }
    }

    #[test]
    fn rejected_write_leaves_the_request_without_a_response() {
        let (responder, receiver) = exchange::channel(None);
        let mut output = Output(Arc::new(Mutex::new(State { responder: Some(responder), ..State::default() })));

        assert!(output.write("invalid".into()).is_err());
        assert!(receiver.receive().now_or_never().is_none());
        assert!(output.write("200\n0\n".into()).is_ok());
        assert!(output.write("500\n0\n".into()).is_err());

        assert!(matches!(receiver.receive().now_or_never(), Some(Some(Ok(response))) if response.status() == 200));
    }

    #[test]
    fn write_fails_after_a_disconnect() {
        let (responder, _) = exchange::channel(None);
        let mut output = Output(Arc::new(Mutex::new(State { responder: Some(responder), ..State::default() })));

        assert!(matches!(output.write("200\n0\n".into()), Err(StreamError::Closed)));
    }

    proptest! {
        #[test]
        fn decoded_length_matches_the_body(message in "200\n[0-3]\n(content-length\n|[a-z]?\n|[0-9+]\n|\\PC){0,8}") {
            if let Some(response) = decode(&message).filter(|response| !response.body().is_end_stream()) {
                let declared = parse_decimal(response.headers()[CONTENT_LENGTH].as_bytes());
                assert_eq!(declared, response.body().size_hint().exact());
            }
        }
    }
}
