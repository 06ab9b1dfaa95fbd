//! The proxy's own error responses.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};

/// The reason that a request was not proxied. Messages are sent to clients, so they name no Service, Pod or address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    #[error("the Host header is missing, repeated or invalid")]
    InvalidHost,
    #[error("the path is malformed or ambiguous")]
    InvalidPath,
    #[error("the request body is malformed or incomplete")]
    InvalidBody,
    #[error("access to this route is restricted")]
    Forbidden,
    #[error("no route matches this request")]
    NoRoute,
    #[error("the CONNECT method is not supported")]
    ConnectMethod,
    #[error("timed out waiting for the request")]
    RequestTimeout,
    #[error("the path and query are too long")]
    TargetTooLong,
    #[error("the host is not served with this connection's certificate")]
    Misdirected,
    #[error("the route has no valid backend")]
    InvalidBackend,
    #[error("only the chunked transfer coding is supported")]
    TransferCoding,
    #[error("failed to connect to the backend")]
    Connect,
    #[error("the backend closed the connection without a response")]
    Closed,
    #[error("the backend's response is invalid")]
    InvalidResponse,
    #[error("the backend Service or its port does not exist")]
    NoService,
    #[error("the backend has no ready endpoints")]
    NoEndpoints,
    #[error("the backend has too many pending requests")]
    Overloaded,
    #[error("timed out waiting for the backend")]
    BackendTimeout,
}

impl ProxyError {
    pub fn status(self) -> StatusCode {
        match self {
            Self::InvalidHost | Self::InvalidPath | Self::InvalidBody => StatusCode::BAD_REQUEST,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::TargetTooLong => StatusCode::URI_TOO_LONG,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::InvalidBackend => StatusCode::INTERNAL_SERVER_ERROR,
            Self::ConnectMethod | Self::TransferCoding => StatusCode::NOT_IMPLEMENTED,
            Self::Connect | Self::Closed | Self::InvalidResponse => StatusCode::BAD_GATEWAY,
            Self::NoService | Self::NoEndpoints | Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Self::BackendTimeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    pub fn response(self) -> Response<Bytes> {
        let mut response = Response::new(self.body().into());
        *response.status_mut() = self.status();
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        response
    }

    /// The response in HTTP/1.1's wire format, for a request whose head never became complete.
    pub fn encode(self) -> String {
        let (status, body) = (self.status(), self.body());
        let length = body.len();
        format!(
            "HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
        )
    }

    fn body(self) -> String {
        format!("{}: {self}\n", self.status())
    }
}
