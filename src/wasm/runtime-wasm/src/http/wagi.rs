//! Spin's Wagi executor, which runs a WASI command as a CGI program (RFC 3875).

use std::sync::Arc;

use http::{HeaderName, HeaderValue, StatusCode, header, request::Parts};
use http_body_util::BodyExt;
use wasmtime_wasi::p2::pipe::{MemoryInputPipe, MemoryOutputPipe};
use wasmtime_wasi_http::WasiBody;

use super::{Chain, Request, Response, failure_response, full_body, probe, text_response};
use crate::{
    instance::InstanceOptions,
    loader::CommandPre,
    memory::Reservation,
    trigger::{
        command,
        invocation::{Callee, FailureReason, Origin},
    },
};

/// The limit on the request and on the response, which are both buffered.
const BODY_BYTES_MAX: usize = 16 << 20;

/// The handler of one Wagi component.
pub(super) struct WagiHandler {
    callee: Callee,
    command: Arc<CommandPre>,
    /// The manifest's template for the arguments.
    argv: String,
}

impl WagiHandler {
    pub fn new(callee: Callee, command: Arc<CommandPre>, argv: String) -> Self {
        // A command is instantiated and run in one step, so any failure may be the request's. None makes the container exit.
        callee.mark_instantiated();
        Self { callee, command, argv }
    }

    /// `route_variables` are the variables that depend on the matched route.
    pub async fn handle(&self, request: Request, route_variables: Vec<(String, String)>, chain: Chain) -> Response {
        let invoker = &self.callee.invoker;
        let origin = probe::origin(&request, Some(&chain));
        let (head, body) = request.into_parts();
        let respond = async {
            let _in_flight = invoker.begin_http_request(origin)?;
            let Some((body, _reservation)) = invoker.wait_for_guest(self.read_body(body)).await?? else {
                return Ok(text_response(StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large\n"));
            };

            let variables = [cgi_variables(&head, body.len()), route_variables].concat();
            let output = self.run(self.arguments(&head), variables, body, chain, origin).await?;
            parse_response(&output).map_err(|cause| invoker.failures.record(FailureReason::NoResponse, cause))
        };

        let result = invoker.kill.run_until_cancelled(respond).await;
        result.unwrap_or(Err(FailureReason::Cancelled)).unwrap_or_else(failure_response)
    }

    /// Returns `None` if the body is too large.
    async fn read_body(&self, mut body: WasiBody) -> Result<Option<(Vec<u8>, Reservation)>, FailureReason> {
        let invoker = &self.callee.invoker;
        let overloaded = |error| invoker.failures.record(FailureReason::Overloaded, error);
        let mut reservation = invoker.container.memory.reserve(0).map_err(overloaded)?;

        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|_| FailureReason::Cancelled)?.into_data().unwrap_or_default();
            if bytes.len() + data.len() > BODY_BYTES_MAX {
                return Ok(None);
            }
            reservation.resize(bytes.len() + data.len()).map_err(overloaded)?;
            bytes.extend_from_slice(&data);
        }
        Ok(Some((bytes, reservation)))
    }

    fn arguments(&self, head: &Parts) -> Vec<String> {
        let query = head.uri.query().unwrap_or_default().replace('&', " ");
        let argv = self.argv.replace("${SCRIPT_NAME}", head.uri.path()).replace("${ARGS}", &query);
        argv.split_whitespace().map(str::to_owned).collect()
    }

    /// Runs the command and returns its stdout.
    async fn run(
        &self,
        args: Vec<String>,
        variables: Vec<(String, String)>,
        stdin: Vec<u8>,
        chain: Chain,
        origin: Origin,
    ) -> Result<bytes::Bytes, FailureReason> {
        let invoker = &self.callee.invoker;
        let failures = &invoker.failures;
        let (limiter, _permits) = self.callee.admit(origin).await?;

        let stdout = MemoryOutputPipe::new(BODY_BYTES_MAX);
        let pipe = stdout.clone();
        let options = InstanceOptions {
            limiter,
            args: Some(args),
            configure_wasi: Some(Box::new(move |wasi| {
                wasi.envs(&variables).stdin(MemoryInputPipe::new(stdin)).stdout(pipe);
            })),
            chain: Some(chain),
        };

        match invoker.wait_for_guest(command::run(&self.command, &self.callee.environment, options)).await? {
            Ok(0) => Ok(stdout.contents()),
            Ok(code) => Err(failures.record(FailureReason::Exit, format_args!("the guest exited with code {code}"))),
            Err(error) => Err(failures.record_error(&error)),
        }
    }
}

/// Returns the variables that describe the request, except those that depend on its URL and route.
fn cgi_variables(head: &Parts, content_length: usize) -> Vec<(String, String)> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let fixed = [
        ("CONTENT_LENGTH", content_length.to_string()),
        ("CONTENT_TYPE", head.headers.get(header::CONTENT_TYPE).map(text).unwrap_or_default()),
        ("REQUEST_METHOD", head.method.to_string()),
        ("SERVER_PROTOCOL", format!("{:?}", head.version)),
    ];

    // RFC 3875 withholds credentials, and `HTTP_PROXY` would let a client redirect the guest's own requests.
    let headers =
        head.headers.iter().filter(|(name, _)| !matches!(name.as_str(), "authorization" | "connection" | "proxy"));
    let headers =
        headers.map(|(name, value)| (format!("HTTP_{}", name.as_str().to_uppercase().replace('-', "_")), text(value)));
    fixed.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(headers).collect()
}

/// Parses a CGI response: header lines, an empty line and the body.
fn parse_response(output: &bytes::Bytes) -> Result<Response, &'static str> {
    const INVALID: &str = "the guest wrote an invalid CGI header";
    let mut response = Response::new(full_body(""));
    let mut status = None;
    let mut head_length = 0;

    for line in output.split_inclusive(|byte| *byte == b'\n') {
        head_length += line.len();
        let line = str::from_utf8(line).map_err(|_| INVALID)?.trim_end();
        if line.is_empty() {
            break;
        }

        let (name, value) = line.split_once(':').ok_or(INVALID)?;
        if name.eq_ignore_ascii_case("status") {
            status = Some(value.split_whitespace().next().and_then(|code| code.parse().ok()).ok_or(INVALID)?);
        } else {
            let name = HeaderName::try_from(name);
            let value = HeaderValue::from_bytes(value.trim().as_bytes());
            response
                .headers_mut()
                .try_append(name.map_err(|_| INVALID)?, value.map_err(|_| INVALID)?)
                .map_err(|_| INVALID)?;
        }
    }

    let has = |name| response.headers().contains_key(name);
    *response.status_mut() = match status {
        Some(status) => status,
        None if has(header::LOCATION) => StatusCode::FOUND,
        None if has(header::CONTENT_TYPE) => StatusCode::OK,
        None => return Err("the guest's CGI response has none of Content-Type, Location and Status"),
    };
    *response.body_mut() = full_body(output.slice(head_length..));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn parse(output: &'static str) -> Option<(u16, String)> {
        let response = parse_response(&output.into()).ok()?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.ok()?.to_bytes();
        Some((status, String::from_utf8_lossy(&body).into_owned()))
    }

    #[tokio::test]
    async fn status_follows_from_the_cgi_headers() {
        assert_eq!(parse("Content-Type: text/plain\n\nhi\n\nthere").await, Some((200, "hi\n\nthere".to_owned())));
        assert_eq!(parse("Status: 418 Teapot\r\n\r\ntea").await, Some((418, "tea".to_owned())));
        assert_eq!(parse("location: /next\n").await, Some((302, String::new())));
    }

    #[tokio::test]
    async fn output_without_valid_headers_is_rejected() {
        for output in ["", "hello\n", "x-a: b\n\nbody", "Status: many\n\n", "bad name: b\n\n"] {
            assert_eq!(parse(output).await, None, "{output:?}");
        }
    }
}
