//! The fuzz targets for the parsers of a handler's output.

use bytes::Bytes;
use fuzzer::Fuzzer;
use http::{HeaderMap, HeaderValue};

use crate::{
    control::Control,
    events::Event,
    hold::{self, Instructions},
    publish,
};

#[test]
fn grip_events() {
    let seeds = ["OPEN\r\nTEXT 5\r\nhello\r\n", "BINARY 0\r\n\r\nPING\r\nCLOSE 5\r\n\x0f\x7fbye\r\nDISCONNECT\r\n"];
    Fuzzer::new("grip_events", seeds).run(|input| {
        let mut body = Bytes::copy_from_slice(input);
        while let Some(event) = Event::decode(&mut body).map_err(|error| error.to_string())? {
            let mut encoded = event.encode();
            assert_eq!(Event::decode(&mut encoded).expect("a valid event"), Some(event));
            assert!(encoded.is_empty());
        }
        Ok(())
    });
}

#[test]
fn grip_json() {
    let seeds = [
        r#"{"items":[{"channel":"a","id":"1","meta":{"sender":"b"},"ws-message":{"type":"ping","content-bin":"eA=="}}]}"#,
        r#"{"items":[{"channel":"a","formats":{"http-stream":{"action":"close"},"http-response":{"headers":{"a":"b"}}}}]}"#,
        r#"{"type":"keep-alive","content":"x","timeout":30,"mode":"interval"}"#,
    ];
    Fuzzer::new("grip_json", seeds).run(|input| {
        let Ok(items) = publish::parse(input) else {
            return Control::parse(input).map(drop).map_err(|error| error.to_string());
        };
        assert!(items.iter().all(|item| (1..=crate::TOPIC_BYTES_MAX).contains(&item.topic.len())));
        Ok(())
    });
}

#[test]
fn grip_headers() {
    let seeds = ["a; prev-id=1; filter=skip-self, b", r":\n; format=cstring; timeout=5", r#"user="a\"b", x=y"#];
    Fuzzer::new("grip_headers", seeds).run(|input| {
        let value = HeaderValue::from_bytes(input).map_err(|error| error.to_string())?;
        for name in ["grip-channel", "grip-keep-alive", "grip-set-meta", "grip-status"] {
            let mut headers = HeaderMap::from_iter([(name.parse().expect("a name"), value.clone())]);
            if Instructions::take(&mut headers).is_ok() {
                assert!(!hold::has_instructions(&headers));
            }
        }
        Ok(())
    });
}
