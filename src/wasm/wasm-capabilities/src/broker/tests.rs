//! The parsers and settings. The end-to-end tests run the clients against real brokers.

use spin_app::EventSource;

use super::*;
use crate::testing::TestContainer;

pub(super) fn replica() -> Replica {
    Replica {
        workload: "app".into(),
        container: "app".into(),
        revision: String::new(),
        node: None,
        stable_name: None,
        has_own_copy: false,
        clock: std::sync::Arc::new(component_base::SystemClock),
    }
}

fn error(yaml: &str) -> String {
    let source = EventSource::parse_list("triggers", &format!("[{{{yaml}}}]")).expect("valid keys").remove(0);
    let container = TestContainer::new();
    Subscriptions::new(&replica(), &container.context()).add(&source, "").expect_err("an invalid value").to_string()
}

#[test]
fn invalid_settings_are_named_without_credentials() {
    for (yaml, message) in [
        ("type: mqtt, address: 'http://u:hunter2@a', topic: t", "the scheme must be mqtt or mqtts"),
        ("type: mqtt, address: 'a?insecure=1', topic: t", "the parameter \"insecure\" is not supported"),
        ("type: mqtt, address: a, topic: 'a/#/b'", "invalid topic"),
        ("type: mqtt, address: 'a?keep_alive_secs=-1', topic: t", "invalid keep_alive_secs"),
        ("type: mqtt, address: 'a?clean_session=no', topic: t", "invalid clean_session"),
        ("type: mqtt, address: a, topic: t, qos: 3", "invalid qos \"3\""),
        ("type: mqtt, address: a, topic: t, keep_alive_interval: 1m", "invalid keep_alive_interval"),
        ("type: nats, address: a, subject: \"a 1\\r\\nPUB b\"", "invalid subject"),
        ("type: redis, address: 'http://:hunter2@a', channel: c", "the scheme must be redis"),
    ] {
        let error = error(yaml);
        assert!(error.contains(message) && !error.contains("hunter2"), "{error}");
    }
}

mod fuzz {
    use futures::executor::block_on;
    use fuzzer::Fuzzer;

    use super::{mqtt::packet::Version, *};

    const PARENT: &str = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01";

    #[test]
    fn mqtt_packet() {
        let message =
            Message { topic: "a/b".into(), parent: telemetry::SpanContext::parse(PARENT), ..Message::default() };
        let seeds =
            vec![Version::V5.publish(1, &message, 1), vec![0x20, 6, 0, 0, 3, 0x13, 0, 9], vec![0x90, 4, 0, 2, 0, 1]];
        let parsed = block_on(Version::V5.read(&mut seeds[0].as_slice())).expect("a valid seed");
        assert!(matches!(parsed, mqtt::packet::Packet::Publish { message: parsed, .. } if parsed == message));

        Fuzzer::new("mqtt_packet", seeds)
            .run(|mut input| block_on(Version::V5.read(&mut input)).map(drop).map_err(|error| error.to_string()));
    }

    #[test]
    fn nats_operation() {
        let seeds =
            ["MSG a 1 b 2\r\n".to_owned(), format!("HMSG a 1 82 90\r\nNATS/1.0\r\ntraceparent: {PARENT}\r\n\r\n")];
        Fuzzer::new("nats_operation", seeds.map(String::into_bytes).to_vec()).run(|mut input| {
            block_on(nats::read_operation(&mut input, "it")).map(drop).map_err(|error| error.to_string())
        });
    }

    #[test]
    fn redis_push() {
        Fuzzer::new("redis_push", vec![b"*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\n".to_vec()]).run(|mut input| {
            block_on(super::super::redis::read_push(&mut input)).map(drop).map_err(|error| error.to_string())
        });
    }
}
