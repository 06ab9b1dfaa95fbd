//! A WASI 0.3 HTTP component for tests of outgoing HTTP.
//!
//! `/CLIENT/SCHEME/AUTHORITY/PATH` sends a request, and responds with its outcome as text. `/echo.Echo/Say` is a gRPC method.

use wasip3::{
    http::{
        client,
        types::{ErrorCode, Fields, Method, Request, RequestOptions, Response, Scheme, Trailers},
    },
    wit_bindgen::{FutureReader, StreamReader},
    wit_future, wit_stream,
};

use self::spin::fermyon::spin::{http as spin_http, http_types as spin_types};

mod spin {
    wit_bindgen::generate!({
        path: "../../../src/image/wasm-binary/wit/spin1.wit",
        inline: "package probe:client; world client { import fermyon:spin/http; }",
        generate_all,
    });
}

/// The first-byte and between-bytes timeout of the `impatient` client.
const SHORT_TIMEOUT_NANOS: u64 = 500_000_000;

type TrailersFuture = FutureReader<Result<Option<Trailers>, ErrorCode>>;

struct Probe;

wasip3::http::service::export!(Probe);

impl wasip3::exports::http::handler::Guest for Probe {
    async fn handle(request: Request) -> Result<Response, ErrorCode> {
        let path = request.get_path_with_query().unwrap_or_default();
        let outcome = match path.splitn(5, '/').collect::<Vec<_>>()[1..] {
            ["echo.Echo", "Say"] => return echo(request).await,
            ["spin", scheme, authority, path] => send_with_spin(format!("{scheme}://{authority}/{path}")),
            [client, scheme, authority, path] => {
                send(client, scheme, authority, path).await.unwrap_or_else(|error| format!("{error:?}"))
            }
            _ => "unknown path".to_owned(),
        };

        let headers = fields(&[("content-length", &outcome.len().to_string())]);
        let (contents, trailers) = body(outcome, None);
        Ok(Response::new(headers, Some(contents), trailers).0)
    }
}

/// Echoes the message, and reports the request's `te` header and `checksum` trailer in the response's trailers.
async fn echo(request: Request) -> Result<Response, ErrorCode> {
    let te = field(&request.get_headers(), "te");
    let (message, trailers) = read(Request::consume_body(request, wit_future::new(|| Ok(())).1)).await?;
    let checksum = trailers.map(|trailers| field(&trailers, "checksum")).unwrap_or_default();

    let trailers = fields(&[("grpc-status", "0"), ("grpc-message", &format!("te={te} checksum={checksum}"))]);
    let (contents, trailers) = body(message, Some(trailers));
    Ok(Response::new(fields(&[("content-type", "application/grpc")]), Some(contents), trailers).0)
}

/// `client` is `get`, `post`, `grpc` or `impatient`.
async fn send(client: &str, scheme: &str, authority: &str, path: &str) -> Result<String, ErrorCode> {
    let (method, headers, (contents, trailers)) = match client {
        "grpc" => {
            let trailers = fields(&[("checksum", "42")]);
            (Method::Post, fields(&[("content-type", "application/grpc")]), body("ping".to_owned(), Some(trailers)))
        }
        "post" => (Method::Post, Fields::new(), body("ping".to_owned(), None)),
        _ => (Method::Get, Fields::new(), body(String::new(), None)),
    };
    let options = (client == "impatient").then(|| {
        let options = RequestOptions::new();
        options.set_first_byte_timeout(Some(SHORT_TIMEOUT_NANOS)).expect("the host supports timeouts");
        options.set_between_bytes_timeout(Some(SHORT_TIMEOUT_NANOS)).expect("the host supports timeouts");
        options
    });

    let (request, _transmitted) = Request::new(headers, Some(contents), trailers, options);
    let scheme = if scheme == "https" { Scheme::Https } else { Scheme::Http };
    request
        .set_method(&method)
        .and_then(|()| request.set_scheme(Some(&scheme)))
        .and_then(|()| request.set_authority(Some(authority)))
        .and_then(|()| request.set_path_with_query(Some(&format!("/{path}"))))
        .map_err(|()| ErrorCode::HttpRequestUriInvalid)?;

    let response = client::send(request).await?;
    let (text, trailers) = read(Response::consume_body(response, wit_future::new(|| Ok(())).1)).await?;
    Ok(match trailers {
        Some(trailers) => format!("{text} {} {}", field(&trailers, "grpc-status"), field(&trailers, "grpc-message")),
        None => text,
    })
}

fn send_with_spin(uri: String) -> String {
    let method = spin_types::Method::Post;
    let body = Some(b"ping".to_vec());
    match spin_http::send_request(&spin_types::Request { method, uri, headers: Vec::new(), params: Vec::new(), body }) {
        Ok(response) => format!("{} {}", response.status, String::from_utf8_lossy(&response.body.unwrap_or_default())),
        Err(error) => error.name().to_owned(),
    }
}

fn body(text: String, trailers: Option<Trailers>) -> (StreamReader<u8>, TrailersFuture) {
    let (mut writer, contents) = wit_stream::new();
    let (trailers_writer, trailers_reader) = wit_future::new(|| Ok(None));
    wasip3::spawn(async move {
        if !text.is_empty() {
            writer.write_all(text.into_bytes()).await;
        }
        drop(writer);
        _ = trailers_writer.write(Ok(trailers)).await;
    });
    (contents, trailers_reader)
}

async fn read(
    (contents, trailers): (StreamReader<u8>, TrailersFuture),
) -> Result<(String, Option<Trailers>), ErrorCode> {
    let bytes = contents.collect().await;
    Ok((String::from_utf8_lossy(&bytes).into_owned(), trailers.await?))
}

fn fields(entries: &[(&str, &str)]) -> Fields {
    let entries: Vec<_> = entries.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
    Fields::from_list(&entries).expect("valid fields")
}

fn field(fields: &Fields, name: &str) -> String {
    String::from_utf8_lossy(&fields.get(name).concat()).into_owned()
}
