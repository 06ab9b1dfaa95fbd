//! Clients that speak with commands, and with a container's own program.

use cri::streaming::{Sizes, Streams};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};

use super::*;

/// The other ends of a client's streams.
struct Client {
    stdin: DuplexStream,
    stdout: BufReader<DuplexStream>,
    stderr: DuplexStream,
    sizes: DuplexStream,
}

impl Client {
    /// One that has everything.
    fn new() -> (Self, Streams) {
        let [(stdin, input), (stdout, output), (stderr, errors), (sizes, resized)] = [(); 4].map(|()| duplex(10_000));
        let streams = Streams {
            stdin: Some(Box::new(input)),
            stdout: Some(Box::new(output)),
            stderr: Some(Box::new(errors)),
            sizes: Some(Sizes::new(resized)),
        };
        (Self { stdin, stdout: BufReader::new(stdout), stderr, sizes }, streams)
    }

    async fn say(&mut self, text: &str) {
        self.stdin.write_all(text.as_bytes()).await.expect("written");
    }

    /// Reads until a line has `word` in it.
    async fn hear(&mut self, word: &str) {
        let mut heard = String::new();
        while !heard.contains(word) {
            let read = tokio::time::timeout(DEADLINE, self.stdout.read_line(&mut heard)).await.expect("in time");
            assert!(read.expect("text") > 0, "it ended after {heard:?} and never said {word:?}");
        }
    }

    async fn resize(&mut self, columns: u16, lines: u16) {
        let text = format!("{{\"Width\":{columns},\"Height\":{lines}}}\n");
        self.sizes.write_all(text.as_bytes()).await.expect("written");
    }
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_reads_to_the_end_and_a_slow_client_hears_everything() {
    let Some(node) = Node::new() else { return };
    let container = node.start("web", &command(&["sleep", "1000"])).await;
    let (mut client, streams) = Client::new();
    let script = "cat; echo err >&2; sleep 1000 & exit 7";
    let run = container.converse(words(&["sh", "-c", script]), false, streams);
    let speak = async {
        let long = vec![b'x'; 1 << 20];
        let (mut stdin, mut heard) = (client.stdin, Vec::new());
        let write = async move {
            stdin.write_all(&long).await.expect("written");
            drop(stdin);
        };
        let read = async {
            let mut buffer = vec![0; 40_000];
            while let length @ 1.. = client.stdout.read(&mut buffer).await.expect("read") {
                heard.extend_from_slice(&buffer[..length]);
                tokio::time::sleep(Duration::from_millis(if heard.len() > 900_000 { 100 } else { 0 })).await;
            }
        };
        tokio::join!(write, read);
        let mut errors = String::new();
        client.stderr.read_to_string(&mut errors).await.expect("read");
        (heard.len(), errors)
    };
    let (code, heard) = tokio::join!(run, speak);
    assert_eq!((code.expect("it ran"), heard), (7, (1 << 20, "err\n".to_owned())));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_in_a_terminal_follows_its_size_and_ends_with_it() {
    let Some(node) = Node::new() else { return };
    let container = Arc::new(node.start("web", &command(&["sleep", "1000"])).await);
    let (mut client, streams) = Client::new();
    let run = tokio::spawn({
        let container = container.clone();
        async move { container.converse(words(&["sh"]), true, streams).await }
    });
    client.resize(99, 33).await;
    client.say("tty; echo $TERM\n").await;
    client.hear("/dev/pts/0").await;
    client.hear("xterm").await;
    // The shell reads its size when it is asked, and has been told by then or will be.
    let mut tries = 0;
    loop {
        client.say("stty size; echo asked\n").await;
        let mut line = String::new();
        while !line.starts_with("asked") {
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
        assert!(tries < 1000, "it never had that size");
    }
    client.say("exit 5\n").await;
    assert_eq!(run.await.expect("no panic").expect("it ran"), 5);

    // Who closes a terminal ends what runs in it.
    let (mut client, streams) = Client::new();
    let run = tokio::spawn(async move { container.converse(words(&["sh"]), true, streams).await });
    client.say("echo here; exec sleep 4321\n").await;
    client.hear("here\r").await;
    run.abort();
    until("the command has ended", || {
        let all = node.group().processes();
        let mut words = all.iter().filter_map(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
        (!words.any(|words| words.ends_with(b"4321\0") || words == b"sh\0")).then_some(())
    })
    .await;
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_speak_with_a_containers_own_program() {
    let Some(node) = Node::new() else { return };
    let script = "while read word; do echo heard $word; echo aside >&2; done; echo over";
    for once in [false, true] {
        let name = if once { "once" } else { "often" };
        let config = v1::ContainerConfig { stdin: true, stdin_once: once, ..shell(script) };
        let container = Arc::new(node.start(name, &config).await);
        for word in ["one", "two"] {
            let (mut client, streams) = Client::new();
            let attached = tokio::spawn({
                let container = container.clone();
                async move { container.attach(streams).await }
            });
            client.say(&format!("{word}\n")).await;
            client.hear(&format!("heard {word}")).await;
            if once {
                let Client { stdin, .. } = &mut client;
                stdin.shutdown().await.expect("said all");
                client.hear("over").await;
                attached.await.expect("no panic").expect("attached");
                break;
            }
            attached.abort();
        }
        if once {
            assert_eq!(ended(&container).await.code, 0);
            // Between two streams there is no order.
            let log = node.log(name);
            assert!(["heard one\naside\nover", "heard one\nover\naside"].contains(&log.as_str()), "{log}");
        } else {
            assert!(container.exited().borrow().is_none(), "it waits for others");
        }
    }
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_containers_own_terminal_is_spoken_to_and_logged() {
    let Some(node) = Node::new() else { return };
    let config = v1::ContainerConfig { stdin: true, tty: true, ..command(&["sh"]) };
    let container = Arc::new(node.start("shell", &config).await);
    let (mut client, streams) = Client::new();
    let attached = tokio::spawn({
        let container = container.clone();
        async move { container.attach(streams).await }
    });
    client.say("tty; echo $TERM\n").await;
    client.hear("/dev/pts/0").await;
    client.hear("xterm").await;
    client.say("exit 6\n").await;
    attached.await.expect("no panic").expect("attached");
    assert_eq!(ended(&container).await.code, 6);
    assert!(node.log("shell").contains("/dev/pts/0"), "{}", node.log("shell"));
    node.end().await;
}
