//! A command that serves HTTP on port 8080 and crashes on request, for tests and benchmarks of container restarts.
//!
//! `/trap` traps, `/exit` exits with code 1, and every other path returns 200.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process,
};

fn main() -> io::Result<()> {
    for connection in TcpListener::bind("0.0.0.0:8080")?.incoming() {
        if let Err(error) = connection.and_then(|connection| serve(&connection)) {
            eprintln!("failed to serve a connection: {error}");
        }
    }
    Ok(())
}

fn serve(mut connection: &TcpStream) -> io::Result<()> {
    let lines = BufReader::new(connection).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();

    match head.first().and_then(|request_line| request_line.split(' ').nth(1)) {
        Some("/trap") => process::abort(),
        Some("/exit") => process::exit(1),
        _ => connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"),
    }
}
