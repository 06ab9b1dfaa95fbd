//! Explains the errors of the HTTP client.

use std::error::Error;

use component_base::errors::{causes, error_chain};

/// Converts an error of the HTTP client, and adds the option that fixes it.
pub fn describe(mut error: reqwest::Error) -> oci::Error {
    if error.is_timeout() {
        return oci::Error::Timeout;
    }

    // The query of a redirect's target is often a signature.
    if let Some(url) = error.url_mut() {
        url.set_query(None);
    }
    oci::Error::transport(describe_transport(&error))
}

/// Returns whether a connection failed in a way that a server without TLS explains.
pub fn may_lack_tls(error: &reqwest::Error) -> bool {
    error.is_connect() && matches!(tls_error(error), None | Some(rustls::Error::InvalidMessage(_)))
}

fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// Formats an error with its causes, since the HTTP client's outer errors carry no detail.
fn describe_transport(error: &(dyn Error + 'static)) -> String {
    let text = error_chain(error);
    match tls_error(error) {
        Some(rustls::Error::InvalidMessage(_)) => {
            text + "; if the registry serves plain HTTP, allow that with --insecure-registry"
        }
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            text + "; trust the registry's CA with --registry-ca"
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn tls_failures_name_the_option_that_fixes_them() {
        let plain = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
        let untrusted = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        for (error, option) in [(plain, "--insecure-registry"), (untrusted, "--registry-ca")] {
            let message = describe_transport(&io::Error::other(io::Error::other(error)));
            assert!(message.ends_with(option), "{message}");
        }
    }
}
