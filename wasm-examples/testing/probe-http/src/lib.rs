//! An HTTP component for tests of the runtime. The request path selects a behaviour; see `handle`.

use std::{
    env, fs,
    hint::black_box,
    io::{BufRead, BufReader, Read, Write},
    net::ToSocketAddrs,
    process, thread,
    time::{Duration, Instant},
};

use wasip2::http::{
    outgoing_handler,
    types::{
        Fields, IncomingBody, IncomingRequest, OutgoingBody, OutgoingRequest, OutgoingResponse, ResponseOutparam,
        Scheme,
    },
};

struct Probe;

wasip2::http::proxy::export!(Probe);

impl wasip2::exports::http::incoming_handler::Guest for Probe {
    fn handle(request: IncomingRequest, response: ResponseOutparam) {
        let path = request.path_with_query().unwrap_or_default();
        let mut segments = path.trim_start_matches('/').splitn(2, '/');
        let action = segments.next().unwrap_or_default();
        let rest = segments.next().unwrap_or_default();
        let (status, bytes) = match action {
            "" => (200, b"probe\n".to_vec()),
            "trap" => process::abort(),
            "trap-in-body" => trap_in_body(response),
            "write-or-trap" => return write_or_trap(response),
            "exit" => process::exit(rest.parse().unwrap_or(1)),
            "status" => (rest.parse().unwrap_or(500), b"as told\n".to_vec()),
            "env" => (200, env::var(rest).unwrap_or_default().into_bytes()),
            "cat" => match fs::read(format!("/{rest}")) {
                Ok(bytes) => (200, bytes),
                Err(error) => (404, error.to_string().into_bytes()),
            },
            // Repeats a read, and returns the last result.
            "cat-times" => {
                let (times, path) = rest.split_once('/').unwrap_or_default();
                let mut reads = (0..times.parse().unwrap_or(1)).map(|_| fs::read(format!("/{path}")));
                match reads.try_fold(Vec::new(), |_, read| read) {
                    Ok(bytes) => (200, bytes),
                    Err(error) => (404, error.to_string().into_bytes()),
                }
            }
            "line" => match fs::File::open(format!("/{rest}"))
                .and_then(|file| BufReader::new(file).lines().next().transpose())
            {
                Ok(line) => (200, line.unwrap_or_default().into_bytes()),
                Err(error) => (404, error.to_string().into_bytes()),
            },
            "log" => {
                println!("{rest}");
                (200, b"logged\n".to_vec())
            }
            "log-times" => {
                let (times, bytes) = rest.split_once('/').unwrap_or_default();
                let line = "x".repeat(bytes.parse().unwrap_or(0));
                for _ in 0..times.parse().unwrap_or(1) {
                    println!("{line}");
                }
                (200, b"logged\n".to_vec())
            }
            "sleep" => {
                thread::sleep(Duration::from_millis(rest.parse().unwrap_or(0)));
                (200, b"slept\n".to_vec())
            }
            "spin" => {
                spin(Duration::from_millis(rest.parse().unwrap_or(0)));
                (200, b"spun\n".to_vec())
            }
            "log-and-spin" => {
                println!("spinning");
                spin(Duration::from_millis(rest.parse().unwrap_or(0)));
                (200, b"spun\n".to_vec())
            }
            "hog" => {
                let held = black_box(vec![1_u8; rest.parse::<usize>().unwrap_or(0) << 20]);
                (200, format!("held {} bytes\n", held.len()).into_bytes())
            }
            "hold" => {
                let held = black_box(vec![1_u8; rest.parse::<usize>().unwrap_or(0) << 20]);
                thread::sleep(Duration::from_millis(10));
                (200, format!("held {} bytes\n", held.len()).into_bytes())
            }
            // Like an interpreted app, this allocates in the first request of an instance.
            "load" => {
                let count = count();
                if count == 1 {
                    black_box(vec![1_u8; rest.parse::<usize>().unwrap_or(0) << 20]).leak();
                }
                thread::sleep(Duration::from_millis(10));
                (200, format!("{count}\n").into_bytes())
            }
            "leak" => loop {
                black_box(vec![1_u8; 1 << 20]).leak();
            },
            "leak-headers" => loop {
                let headers = Fields::from_list(&[("x-large".to_owned(), vec![b'x'; 60_000])]);
                std::mem::forget(headers);
            },
            "leak-files" => loop {
                std::mem::forget(fs::File::open("/").expect("the root can be opened"));
            },
            // Like some JavaScript engines, this works only in a new instance.
            "once" if count() > 1 => return,
            "once" => (200, request.consume().map(read).unwrap_or_default()),
            "spin-after" => {
                respond(response, 200, b"early\n");
                return spin(Duration::MAX);
            }
            "append-length" => {
                let headers = Fields::new();
                let accepted = ["5", rest].map(|length| headers.append("content-length", length.as_bytes()).is_ok());
                (200, format!("{accepted:?} {}", headers.entries().len()).into_bytes())
            }
            "bytes" => (200, vec![b'x'; rest.parse().unwrap_or(0)]),
            "echo" => (200, request.consume().map(read).unwrap_or_default()),
            "length" => (200, request.consume().map(read).unwrap_or_default().len().to_string().into_bytes()),
            "count" => (200, format!("{}\n", count()).into_bytes()),
            "resolve" => match (rest, 80).to_socket_addrs() {
                Ok(found) => (200, found.map(|address| format!("{}\n", address.ip())).collect::<String>().into_bytes()),
                Err(error) => (502, error.to_string().into_bytes()),
            },
            "fetch" => fetch(rest),
            // Repeats a fetch, and returns the first failure.
            "fetch-times" => {
                let (times, target) = rest.split_once('/').unwrap_or_default();
                let mut responses = (0..times.parse().unwrap_or(1)).map(|_| fetch(target));
                responses.find(|(status, _)| *status != 200).unwrap_or((200, b"fetched\n".to_vec()))
            }
            "headers" => {
                let headers = request.headers().entries();
                let lines = headers.iter().map(|(name, value)| format!("{name}: {}\n", String::from_utf8_lossy(value)));
                (200, lines.collect::<String>().into_bytes())
            }
            _ => (404, b"unknown path\n".to_vec()),
        };
        respond(response, status, &bytes);
    }
}

/// Starts a response of unknown length and traps before finishing it.
fn trap_in_body(out: ResponseOutparam) -> ! {
    let response = OutgoingResponse::new(Fields::new());
    let body = response.body().expect("the first call returns the body");
    ResponseOutparam::set(out, Ok(response));

    let mut stream = body.write().expect("the first call returns the stream");
    let _ = stream.write_all(b"partial");
    process::abort()
}

/// Writes more than the host buffers, and traps if that fails, as many frameworks do.
fn write_or_trap(out: ResponseOutparam) {
    let response = OutgoingResponse::new(Fields::new());
    let body = response.body().expect("the first call returns the body");
    ResponseOutparam::set(out, Ok(response));

    body.write().expect("the first call returns the stream").write_all(&[b'x'; 1 << 16]).expect("the host reads");
    OutgoingBody::finish(body, None).expect("the body is complete");
}

/// Increments and returns this instance's counter, which shows whether instances are reused.
fn count() -> u64 {
    use std::sync::atomic::{AtomicU64, Ordering};
    static SEEN: AtomicU64 = AtomicU64::new(0);
    SEEN.fetch_add(1, Ordering::Relaxed) + 1
}

fn spin(length: Duration) {
    let start = Instant::now();
    let mut state: u64 = 1;
    while start.elapsed() < length {
        for _ in 0..10_000 {
            state = black_box(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        }
    }
}

fn read(body: IncomingBody) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Ok(mut stream) = body.stream() {
        let _ = stream.read_to_end(&mut bytes);
    }
    bytes
}

/// Sends a GET to `SCHEME/AUTHORITY/PATH` and returns the response's status and body.
fn fetch(target: &str) -> (u16, Vec<u8>) {
    let mut parts = target.splitn(3, '/');
    let scheme = match parts.next() {
        Some("https") => Scheme::Https,
        _ => Scheme::Http,
    };
    let request = OutgoingRequest::new(Fields::new());
    let _ = request.set_scheme(Some(&scheme));
    let _ = request.set_authority(parts.next());
    let _ = request.set_path_with_query(Some(&format!("/{}", parts.next().unwrap_or_default())));
    let pending = match outgoing_handler::handle(request, None) {
        Ok(pending) => pending,
        Err(error) => return (502, format!("{error:?}").into_bytes()),
    };
    pending.subscribe().block();
    match pending.get() {
        Some(Ok(Ok(response))) => (response.status(), response.consume().map(read).unwrap_or_default()),
        Some(Ok(Err(error))) => (502, format!("{error:?}").into_bytes()),
        _ => (502, b"no response".to_vec()),
    }
}

fn respond(out: ResponseOutparam, status: u16, bytes: &[u8]) {
    let headers = Fields::new();
    let _ = headers.set("content-length", &[bytes.len().to_string().into_bytes()]);
    let response = OutgoingResponse::new(headers);
    let _ = response.set_status_code(status);
    let Ok(body) = response.body() else { return };
    ResponseOutparam::set(out, Ok(response));
    if let Ok(mut stream) = body.write() {
        let _ = stream.write_all(bytes);
        let _ = stream.flush();
    }
    let _ = OutgoingBody::finish(body, None);
}
