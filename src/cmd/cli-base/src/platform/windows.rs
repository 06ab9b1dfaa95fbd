//! Windows.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom, Write},
    os::windows::io::{AsRawHandle, RawHandle},
};

use futures::{Stream, stream};
use tokio::{
    process::Command,
    signal::windows::{ctrl_break, ctrl_c},
};

pub const HOME_VARIABLE: &str = "USERPROFILE";
pub const BROWSER: &str = "explorer";

const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
/// The console's input mode without line editing, echo and Ctrl-C, in which keys arrive as escape sequences.
const ENABLE_VIRTUAL_TERMINAL_INPUT: u32 = 0x200;
/// `ENABLE_PROCESSED_OUTPUT`, `ENABLE_WRAP_AT_EOL_OUTPUT` and `ENABLE_VIRTUAL_TERMINAL_PROCESSING`.
const VIRTUAL_TERMINAL_OUTPUT: u32 = 0x7;

#[link(name = "kernel32")]
unsafe extern "system" {
    fn GetConsoleMode(console: RawHandle, mode: *mut u32) -> i32;
    fn SetConsoleMode(console: RawHandle, mode: u32) -> i32;
}

/// Installs the handlers of Ctrl-C and Ctrl-Break, and returns a future that resolves at the first event.
pub fn interruption() -> io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = ctrl_break()?;
    let mut interrupt = ctrl_c()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Returns a stream without items, because a console signals no change of its size.
pub fn resizes() -> io::Result<impl Stream<Item = ()> + Send> {
    Ok(stream::pending())
}

/// Keeps the console in raw mode until it is dropped. The fields are its original modes.
pub struct RawTerminal {
    input: u32,
    output: Option<u32>,
}

impl RawTerminal {
    pub fn enter() -> io::Result<Self> {
        let input = replace_console_mode(io::stdin(), ENABLE_VIRTUAL_TERMINAL_INPUT)?;
        // An old console shows escape sequences as text.
        let output = replace_console_mode(io::stdout(), VIRTUAL_TERMINAL_OUTPUT).ok();
        Ok(Self { input, output })
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // These fail if the console is closed.
        let _ = replace_console_mode(io::stdin(), self.input);
        if let Some(mode) = self.output {
            let _ = replace_console_mode(io::stdout(), mode);
        }
    }
}

fn replace_console_mode(stream: impl AsRawHandle, mode: u32) -> io::Result<u32> {
    let console = stream.as_raw_handle();
    let mut previous = 0;
    // SAFETY: Both functions reject a handle that is not a console's, and `previous` outlives the call.
    let is_set = unsafe { GetConsoleMode(console, &raw mut previous) != 0 && SetConsoleMode(console, mode) != 0 };
    if is_set { Ok(previous) } else { Err(io::Error::last_os_error()) }
}

pub fn has_display() -> bool {
    true
}

/// Lets the command survive Ctrl-C.
pub fn detach(command: &mut Command) {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP);
}

/// The methods of Unix's `FileExt`. These move the file's cursor.
pub trait FileExt {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut file = self;
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(buffer)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut file = self;
        file.seek(SeekFrom::Start(offset))?;
        file.write_all(bytes)
    }
}
