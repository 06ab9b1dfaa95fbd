//! A terminal's line discipline in canonical mode: echo, line editing, Ctrl-C, Ctrl-D and newline translation.
//!
//! WASI has no `termios`, so a program hides a password with ECMA-48's send/receive mode, in a write of its own.

use std::{
    convert::Infallible,
    future::pending,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
};

use crate::stdio::{CHUNK_BYTES, Input, Output, Stdio};

/// As in Linux, the rest of a longer line is neither stored nor echoed.
const LINE_BYTES_MAX: usize = 4095;
/// Maximum lines that are entered but not yet read.
const QUEUED_LINES_MAX: usize = 256;

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const CTRL_H: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const CTRL_W: u8 = 0x17;
const ESCAPE: u8 = 0x1b;
const DELETE: u8 = 0x7f;

const ECHO_OFF: &[u8] = b"\x1b[12h";
const ECHO_ON: &[u8] = b"\x1b[12l";

/// Entered lines. An empty one makes a single read return EOF.
type LineQueue = Arc<Mutex<mpsc::Receiver<Vec<u8>>>>;

/// The line discipline between a client's raw terminal and a command.
#[derive(Debug)]
pub struct Terminal {
    keys: Input,
    echo: Output,
    is_echo_on: Arc<AtomicBool>,
    lines: mpsc::Sender<Vec<u8>>,
    queue: LineQueue,
}

impl Terminal {
    /// Takes the client's raw streams and returns those for commands.
    pub fn new(client: Stdio) -> (Self, Stdio) {
        let (lines, queue) = mpsc::channel(QUEUED_LINES_MAX);
        let queue = Arc::new(Mutex::new(queue));
        let mut stdin = Input::new(LineReader { queue: queue.clone(), line: Vec::new() });
        let is_echo_on = Arc::new(AtomicBool::new(true));
        let screen = Screen { client: client.stdout, unwritten: Vec::new(), is_echo_on: is_echo_on.clone() };
        let mut stdout = Output::new(screen);
        stdin.is_terminal = true;
        stdout.is_terminal = true;

        let terminal = Self { keys: client.stdin, echo: stdout.clone(), is_echo_on, lines, queue };
        (terminal, Stdio { stdin, stderr: stdout.clone(), stdout })
    }

    /// Handles keystrokes for as long as it is polled, and calls `interrupt` for each Ctrl-C. When the client's input ends,
    /// commands read EOF.
    pub async fn process_input(self, interrupt: impl Fn()) -> Infallible {
        let mut editor = LineEditor::default();
        while let Some(keys) = self.keys.read_chunk(CHUNK_BYTES).await.ok().filter(|keys| !keys.is_empty()) {
            let mut echo = Vec::new();
            for key in keys {
                let Some(event) = editor.press(key, &mut echo) else { continue };
                self.echo(std::mem::take(&mut echo)).await;
                match event {
                    // The queue's receiver is ours.
                    Event::Line(line) => _ = self.lines.send(line).await,
                    Event::Interrupt => {
                        while self.queue.lock().try_recv().is_ok() {}
                        interrupt();
                    }
                }
            }
            self.echo(echo).await;
        }

        drop(self);
        pending().await
    }

    async fn echo(&self, bytes: Vec<u8>) {
        if self.is_echo_on.load(Ordering::Relaxed) {
            // An error only means that the client has disconnected.
            let _ = self.echo.send(bytes).await;
        }
    }
}

enum Event {
    Line(Vec<u8>),
    Interrupt,
}

#[derive(Default)]
struct LineEditor {
    line: Vec<u8>,
    escape: Escape,
    after_carriage_return: bool,
}

/// Progress through an escape sequence. Cursor and function keys have no effect.
#[derive(Default, Clone, Copy)]
enum Escape {
    #[default]
    None,
    Started,
    Parameters,
}

impl LineEditor {
    fn press(&mut self, key: u8, echo: &mut Vec<u8>) -> Option<Event> {
        let after_carriage_return = std::mem::replace(&mut self.after_carriage_return, key == b'\r');
        match (std::mem::take(&mut self.escape), key) {
            (Escape::Started, b'[' | b'O') | (Escape::Parameters, 0x20..=0x3f) => self.escape = Escape::Parameters,
            (Escape::Parameters, 0x40..=0x7e) => {}
            (_, ESCAPE) => self.escape = Escape::Started,
            (_, b'\n') if after_carriage_return => {}
            (_, b'\r' | b'\n') => {
                echo.push(b'\n');
                self.line.push(b'\n');
                return Some(Event::Line(std::mem::take(&mut self.line)));
            }
            (_, CTRL_D) => return Some(Event::Line(std::mem::take(&mut self.line))),
            (_, CTRL_C) => {
                echo.extend_from_slice(b"^C\n");
                self.line.clear();
                return Some(Event::Interrupt);
            }
            (_, DELETE | CTRL_H) => self.erase_char(echo),
            (_, CTRL_U) => self.erase_while(echo, |_| true),
            (_, CTRL_W) => {
                self.erase_while(echo, |byte| byte.is_ascii_whitespace());
                self.erase_while(echo, |byte| !byte.is_ascii_whitespace());
            }
            (_, b'\t' | b' '..) if self.line.len() < LINE_BYTES_MAX => {
                self.line.push(key);
                // A tab takes one column, so that erasing it is exact.
                echo.push(if key == b'\t' { b' ' } else { key });
            }
            _ => {}
        }
        None
    }

    fn erase_char(&mut self, echo: &mut Vec<u8>) {
        if !self.line.is_empty() {
            let is_utf8_continuation = |byte: u8| byte & 0xc0 == 0x80;
            while self.line.pop().is_some_and(is_utf8_continuation) {}
            echo.extend_from_slice(b"\x08 \x08");
        }
    }

    fn erase_while(&mut self, echo: &mut Vec<u8>, matches: impl Fn(u8) -> bool) {
        while self.line.last().is_some_and(|byte| matches(*byte)) {
            self.erase_char(echo);
        }
    }
}

struct LineReader {
    queue: LineQueue,
    /// The unread rest of the current line.
    line: Vec<u8>,
}

impl AsyncRead for LineReader {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { queue, line } = self.get_mut();
        if line.is_empty() {
            *line = ready!(queue.lock().poll_recv(context)).unwrap_or_default();
        }

        let length = line.len().min(buffer.remaining());
        buffer.put_slice(line.drain(..length).as_slice());
        Poll::Ready(Ok(()))
    }
}

/// Translates `\n` to `\r\n`, and consumes the sequences that control the echo.
struct Screen {
    client: Output,
    unwritten: Vec<u8>,
    is_echo_on: Arc<AtomicBool>,
}

impl AsyncWrite for Screen {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(context))?;
        match bytes {
            ECHO_OFF | ECHO_ON => self.is_echo_on.store(bytes == ECHO_ON, Ordering::Relaxed),
            _ => self.unwritten = bytes.split(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]),
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { client, unwritten, .. } = self.get_mut();
        while !unwritten.is_empty() {
            let length = ready!(Pin::new(&mut *client).poll_write(context, unwritten))?;
            if length == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            unwritten.drain(..length);
        }
        Pin::new(client).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
