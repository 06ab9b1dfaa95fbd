//! Maps failures to the error codes of `wasi:http`.

use std::{
    error::Error as _,
    io::{self, ErrorKind},
};

use wasmtime_wasi_http::Error;

use crate::network::{ConnectError, resolver::LookupError};

pub(super) fn from_connect(error: ConnectError) -> Error {
    match error {
        ConnectError::Lookup(LookupError::InvalidName) => Error::HttpRequestUriInvalid,
        ConnectError::Lookup(LookupError::NotFound) => {
            Error::DnsError { rcode: Some("NXDOMAIN".to_owned()), info_code: None }
        }
        ConnectError::Lookup(LookupError::Unavailable) => Error::DnsTimeout,
        ConnectError::Io(error) => from_io(&error),
    }
}

pub(super) fn from_io(error: &io::Error) -> Error {
    if let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
        return from_tls(tls);
    }

    match error.kind() {
        ErrorKind::ConnectionRefused => Error::ConnectionRefused,
        ErrorKind::TimedOut => Error::ConnectionTimeout,
        ErrorKind::HostUnreachable => Error::DestinationUnavailable,
        ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable => Error::DestinationIpUnroutable,
        ErrorKind::PermissionDenied => Error::DestinationIpProhibited,
        ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::BrokenPipe
        | ErrorKind::UnexpectedEof => Error::ConnectionTerminated,
        ErrorKind::InvalidData | ErrorKind::InvalidInput => Error::HttpProtocolError,
        _ => Error::InternalError(Some(error.to_string())),
    }
}

pub(super) fn from_hyper(error: hyper::Error) -> Error {
    // The guest's request body failed. wasmtime extracts its error code.
    if error.is_user() {
        return Error::Hyper(error);
    }

    let io = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    if error.is_incomplete_message() || io.is_some_and(|io| io.kind() == ErrorKind::UnexpectedEof) {
        return Error::HttpResponseIncomplete;
    }
    if let Some(io) = io {
        return from_io(io);
    }
    if error.is_parse_too_large() {
        return Error::HttpResponseHeaderSectionSize(None);
    }

    let h2 = error.source().and_then(|source| source.downcast_ref::<h2::Error>());
    let is_shutdown = matches!(h2.and_then(h2::Error::reason), Some(h2::Reason::NO_ERROR | h2::Reason::REFUSED_STREAM));
    if is_shutdown || error.is_canceled() || error.is_closed() {
        return Error::ConnectionTerminated;
    }
    Error::HttpProtocolError
}

fn from_tls(error: &rustls::Error) -> Error {
    match error {
        rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => Error::TlsCertificateError,
        rustls::Error::AlertReceived(alert) => {
            Error::TlsAlertReceived { alert_id: Some((*alert).into()), alert_message: Some(format!("{alert:?}")) }
        }
        _ => Error::TlsProtocolError,
    }
}
