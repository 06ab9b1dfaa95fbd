//! Finds the address on which a server listens, as far as literals in its sources give it.

use regex::Regex;

use super::{Sources, linux::Stack};

/// The ports of the databases and brokers that apps connect to.
const CLIENT_PORTS: [u16; 12] = [1025, 1433, 1883, 2525, 3306, 4222, 5432, 5672, 6379, 9092, 11211, 27017];
const LISTEN_CALL: &str = r"(?i:listen\w*|bind|serve\w*|\.run|\.start|addr\w*)(?:::\w+)?\s*[(:=]";
const PORT_VARIABLE: &str = r"(?:[^\w]|^)(?i:(?:app_?|http_?|server_?|default_?)?port)(?-u:\b)";

/// Returns the port of a start command, or else of the sources.
pub fn find_port(command: &str, sources: &Sources) -> Option<u16> {
    let number_after = |start: &str| {
        Regex::new(&format!(r"{start}(?:.*?[^0-9A-Za-z_.])??([0-9]{{4,5}})(?:[^0-9A-Za-z_.]|$)"))
            .expect("a valid pattern")
    };
    let port = |pattern: &Regex, text: &str| {
        pattern.captures(text)?[1].parse().ok().filter(|port| !CLIENT_PORTS.contains(port))
    };
    let in_sources = |start: &str, excluded: &[&str]| {
        let pattern = number_after(start);
        let mut lines = sources.lines().filter(|line| !excluded.iter().any(|text| line.text.contains(text)));
        lines.find_map(|line| port(&pattern, line.text))
    };

    // A number beside `PORT` is only a default, which a `.env` file overrides.
    port(&number_after(r"(?: -p| --port|PORT|0\.0\.0\.0)[ =:]"), command)
        .or_else(|| in_sources(LISTEN_CALL, &["://", "PORT"]))
        .or_else(|| in_sources(PORT_VARIABLE, &["://"]))
}

/// Returns the location of a line that listens only on the loopback interface.
pub fn find_loopback(stack: &Stack, sources: &Sources) -> Option<String> {
    // The start command sets the address.
    if matches!(stack, Stack::Python | Stack::Dockerfile(_)) {
        return None;
    }

    let pattern = format!(r"{LISTEN_CALL}.*(?:127\.0\.0\.1|127, ?0, ?0, ?1|(?i:localhost))");
    let pattern = Regex::new(&pattern).expect("a valid pattern");
    let is_client =
        |text: &str| text.contains("://") || CLIENT_PORTS.iter().any(|port| text.contains(&port.to_string()));
    sources.lines().find(|line| pattern.is_match(line.text) && !is_client(line.text)).map(|line| line.location())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_that_of_the_listener() {
        for (source, expected) in [
            ("const db = { port: 5432 }\napp.listen(3000, ready)", Some(3000)),
            ("const PORT = process.env.PORT || 4000;\napp.listen(PORT)", Some(4000)),
            ("log.Fatal(http.ListenAndServe(\":9090\", nil))", Some(9090)),
            ("let addr = SocketAddr::from(([0, 0, 0, 0], 3001));", Some(3001)),
            ("setTimeout(report, 5000)\n// app.listen(3000)\nconst dbPort = 5433", None),
        ] {
            assert_eq!(find_port("", &Sources::of(&[("main.js", source)]).0), expected, "{source}");
        }
        assert_eq!(find_port("next start -p 3100", &Sources::of(&[("a.js", "listen(3000)")]).0), Some(3100));
    }

    #[test]
    fn port_of_an_env_file_overrides_the_default() {
        let (sources, _dir) = Sources::of(&[("a.js", "app.listen(process.env.PORT || 3000)"), (".env", "PORT=5000")]);
        assert_eq!(find_port("", &sources), Some(5000));
    }

    #[test]
    fn loopback_of_a_client_or_a_message_is_no_listener() {
        let find = |source| find_loopback(&Stack::Rust, &Sources::of(&[("main.rs", source)]).0);
        assert_eq!(find("\nTcpListener::bind(\"127.0.0.1:3000\")").as_deref(), Some("main.rs:2"));
        assert_eq!(find("Addr: \"localhost:6379\"\nlisten(80, () => log('http://localhost'))"), None);
    }
}
