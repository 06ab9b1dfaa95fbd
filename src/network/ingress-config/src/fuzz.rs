//! Fuzz targets for the parsers of annotations and paths.

use fuzzer::Fuzzer;

use crate::{ExternalAuth, SourceRange, WebOrigin, decode_path, normalize_path, parse_htpasswd};

#[test]
fn source_ranges() {
    let seeds = ["10.0.0.0/8, 192.0.2.1", "::/0 2001:db8::1/64", "::ffff:10.0.0.0/104,::ffff:0:0/95"];
    Fuzzer::new("source_ranges", seeds).run_text(|text| {
        for range in SourceRange::parse_list(text).map_err(|error| error.to_string())? {
            assert_eq!(String::from(range).parse(), Ok(range));
        }
        Ok(())
    });
}

#[test]
fn request_path() {
    Fuzzer::new("request_path", ["/a/./b/../%63", "/a;v=1/%2F%5c%40b%3B", "/%252e%C3%A9\\"]).run_text(|text| {
        let normalized = normalize_path(text).ok_or("the path is rejected")?;
        assert_eq!(normalize_path(&normalized).as_deref(), Some(&*normalized));
        assert!(decode_path(text).bytes().all(|byte| byte.is_ascii_graphic()));
        Ok(())
    });
}

#[test]
fn htpasswd() {
    let seeds = ["a:{PLAIN}b\n# c\r\nd:$apr1$salt$0123456789012345678901:e", "a:$5$rounds=1000$s$0", "a:$2y$05$0"];
    Fuzzer::new("htpasswd", seeds).run_text(|text| {
        let users = parse_htpasswd(text).map_err(|error| error.to_string())?;
        assert!(users.iter().all(|(user, _)| !user.is_empty() && !user.contains(':')));
        Ok(())
    });
}

#[test]
fn authentication_url() {
    Fuzzer::new("authentication_url", ["$scheme://${host}:80/a?b=$escaped_request_uri&c=$http_x_y"]).run_text(|text| {
        let auth = ExternalAuth { url: text.to_owned(), sign_in_url: Some(text.to_owned()), ..ExternalAuth::default() };
        auth.validate().map_err(|error| error.to_string())?;
        Ok(())
    });
}

#[test]
fn web_origin() {
    Fuzzer::new("web_origin", ["https://*.a.test:8443", "http://[::1]", "app://*"]).run_text(|text| {
        let origin = WebOrigin::parse(text).ok_or("the origin is rejected")?;
        assert!(origin.covers(&origin));
        Ok(())
    });
}
