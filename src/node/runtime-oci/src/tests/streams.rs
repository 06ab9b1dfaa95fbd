//! Interactive exec and attach.

use cri_streaming::{Streams, TerminalSizes};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};

use super::*;

/// The client's ends of the streams.
struct Client {
    stdin: DuplexStream,
    stdout: BufReader<DuplexStream>,
    stderr: DuplexStream,
    sizes: DuplexStream,
}

impl Client {
    /// Creates a client with all four streams.
    fn new() -> (Self, Streams) {
        let [(stdin, input), (stdout, output), (stderr, errors), (sizes, resized)] = [(); 4].map(|()| duplex(10_000));
        let streams = Streams {
            stdin: Some(Box::new(input)),
            stdout: Some(Box::new(output)),
            stderr: Some(Box::new(errors)),
            sizes: Some(TerminalSizes::new(resized)),
        };
        (Self { stdin, stdout: BufReader::new(stdout), stderr, sizes }, streams)
    }

    async fn send(&mut self, text: &str) {
        self.stdin.write_all(text.as_bytes()).await.expect("write succeeds");
    }

    /// Reads lines until one contains `arg`.
    async fn expect_output(&mut self, arg: &str) {
        let mut received = String::new();
        while !received.contains(arg) {
            let read = tokio::time::timeout(DEADLINE, self.stdout.read_line(&mut received)).await.expect("no timeout");
            assert!(read.expect("text") > 0, "EOF after {received:?} without {arg:?}");
        }
    }

    async fn resize(&mut self, columns: u16, lines: u16) {
        let text = format!("{{\"Width\":{columns},\"Height\":{lines}}}\n");
        self.sizes.write_all(text.as_bytes()).await.expect("write succeeds");
    }
}

fn args(args: &[&str]) -> Vec<String> {
    args.iter().map(|arg| (*arg).to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_reads_stdin_to_eof_and_slow_client_gets_all_output() {
    test_support::require_root!();
    let node = Node::new();
    let container = node.start("web", &command(&["sleep", "1000"])).await;
    let (mut client, streams) = Client::new();
    let script = "cat; echo err >&2; sleep 1000 & exit 7";
    let run = container.exec_streaming(args(&["sh", "-c", script]), false, streams);

    let exchange = async {
        let long = vec![b'x'; 1 << 20];
        let mut stdin = client.stdin;
        let mut received = Vec::new();
        let write = async move {
            stdin.write_all(&long).await.expect("write succeeds");
            drop(stdin);
        };

        let read = async {
            let mut buffer = vec![0; 40_000];
            while let length @ 1.. = client.stdout.read(&mut buffer).await.expect("read succeeds") {
                received.extend_from_slice(&buffer[..length]);
                tokio::time::sleep(Duration::from_millis(if received.len() > 900_000 { 100 } else { 0 })).await;
            }
        };
        tokio::join!(write, read);
        let mut errors = String::new();
        client.stderr.read_to_string(&mut errors).await.expect("read succeeds");
        (received.len(), errors)
    };
    let (code, received) = tokio::join!(run, exchange);
    assert_eq!((code.expect("it ran"), received), (7, (1 << 20, "err\n".to_owned())));
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tty_exec_follows_resize_and_exits_on_close() {
    test_support::require_root!();
    let node = Node::new();
    let container = Arc::new(node.start("web", &command(&["sleep", "1000"])).await);
    let (mut client, streams) = Client::new();
    let run = tokio::spawn({
        let container = container.clone();
        async move { container.exec_streaming(args(&["sh"]), true, streams).await }
    });

    client.resize(99, 33).await;
    client.send("tty; echo $TERM\n").await;
    client.expect_output("/dev/pts/0").await;
    client.expect_output("xterm").await;

    // The resize is asynchronous, so poll the size.
    let mut tries = 0;
    loop {
        client.send("stty size; echo done\n").await;
        let mut line = String::new();
        while !line.starts_with("done") {
            line.clear();
            assert!(client.stdout.read_line(&mut line).await.expect("text") > 0);
            if line.starts_with("33 99") {
                tries = -1;
                break;
            }
        }

        if tries < 0 {
            break;
        }
        tries += 1;
        assert!(tries < 1000, "the resize never arrived");
    }

    client.send("exit 5\n").await;
    assert_eq!(run.await.expect("no panic").expect("it ran"), 5);

    // Closing the terminal hangs up its processes.
    let (mut client, streams) = Client::new();
    let run = tokio::spawn(async move { container.exec_streaming(args(&["sh"]), true, streams).await });
    client.send("echo here; exec sleep 4321\n").await;
    client.expect_output("here\r").await;
    run.abort();

    until("the command has ended", || {
        let all = node.cgroup().processes();
        let mut args = all.iter().filter_map(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
        (!args.any(|args| args.ends_with(b"4321\0") || args == b"sh\0")).then_some(())
    })
    .await;
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attach_streams_stdio_and_honours_stdin_once() {
    test_support::require_root!();
    let node = Node::new();
    let script = "while read word; do echo got $word; echo aside >&2; done; echo over";
    for once in [false, true] {
        let name = if once { "once" } else { "often" };
        let config = v1::ContainerConfig { stdin: true, stdin_once: once, ..shell(script) };
        let container = Arc::new(node.start(name, &config).await);
        for arg in ["one", "two"] {
            let (mut client, streams) = Client::new();
            let attached = tokio::spawn({
                let container = container.clone();
                async move { container.attach(streams).await }
            });
            client.send(&format!("{arg}\n")).await;
            client.expect_output(&format!("got {arg}")).await;

            if once {
                let Client { stdin, .. } = &mut client;
                stdin.shutdown().await.expect("stdin closed");
                client.expect_output("over").await;
                attached.await.expect("no panic").expect("attached");
                break;
            }

            client.stdin.shutdown().await.expect("stdin closed");
            let ended = tokio::time::timeout(DEADLINE, attached).await.expect("the session ends with its input");
            ended.expect("no panic").expect("attached");
        }

        if once {
            assert_eq!(wait_for_exit(&container).await.code, 0);
            // The order between stdout and stderr is undefined.
            let log = node.log(name);
            assert!(["got one\naside\nover", "got one\nover\naside"].contains(&log.as_str()), "{log}");
        } else {
            assert!(container.exited().borrow().is_none(), "stdin stays open for other clients");
        }
    }

    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attach_to_tty_container_is_logged() {
    test_support::require_root!();
    let node = Node::new();
    let config = v1::ContainerConfig { stdin: true, tty: true, ..command(&["sh"]) };
    let container = Arc::new(node.start("shell", &config).await);
    let (mut client, streams) = Client::new();
    let attached = tokio::spawn({
        let container = container.clone();
        async move { container.attach(streams).await }
    });

    client.send("tty; echo $TERM\n").await;
    client.expect_output("/dev/pts/0").await;
    client.expect_output("xterm").await;
    client.send("exit 6\n").await;
    attached.await.expect("no panic").expect("attached");
    assert_eq!(wait_for_exit(&container).await.code, 6);
    assert!(node.log("shell").contains("/dev/pts/0"), "{}", node.log("shell"));
    node.shut_down().await;
}
