//! Parses entries of the form `[CONTAINER:]PATH=BAUD[,FRAMING][,FLOW]`, separated by semicolons or newlines.

use rustix::termios::ControlModes;

use super::{LineSettings, SerialError};
use crate::filesystem::mount_point;

const ENTRY: &str = "of the form [CONTAINER:]PATH=BAUD[,FRAMING][,FLOW], such as /dev/ttyUSB0=115200,8N1";
const FRAMING: &str = "a framing such as 8N1: 5 to 8 data bits, parity N, E or O, and 1 or 2 stop bits";
const FLOW: &str = "a flow control: none, rtscts or xonxoff";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    /// `None` for all Wasm containers of the Pod.
    pub container: Option<&'a str>,
    /// The normalized path in the container.
    pub path: String,
    pub settings: LineSettings,
}

pub(super) fn parse(annotation: &str) -> Result<Vec<Entry<'_>>, SerialError> {
    annotation.split([';', '\n']).map(str::trim).filter(|entry| !entry.is_empty()).map(parse_entry).collect()
}

fn parse_entry(entry: &str) -> Result<Entry<'_>, SerialError> {
    let invalid =
        |value: &str, expected| SerialError::Syntax { entry: entry.to_owned(), value: value.to_owned(), expected };
    let (target, settings) = entry.rsplit_once('=').ok_or_else(|| invalid(entry, ENTRY))?;

    // The names in /dev/serial/by-path contain colons.
    let (container, path) = match target.split_once(':') {
        Some((container, path)) if !target.starts_with('/') => (Some(container.trim()), path.trim()),
        _ => (None, target.trim()),
    };
    if let Some(name) = container.filter(|name| !is_container_name(name)) {
        return Err(invalid(name, "a container name"));
    }
    let path = mount_point(path).map_err(|_| invalid(path, "an absolute path without .."))?;

    let mut fields = settings.split(',').map(str::trim).peekable();
    let baud = fields.next().unwrap_or_default();
    // Rate 0 would hang up the line.
    let baud = baud.parse::<u32>().ok().filter(|baud| *baud > 0).ok_or_else(|| invalid(baud, "a baud rate"))?;

    let framing = fields.next_if(|field| field.starts_with(|first: char| first.is_ascii_digit())).unwrap_or("8N1");
    let mut modes = parse_framing(framing).ok_or_else(|| invalid(framing, FRAMING))?;

    let flow = fields.next().unwrap_or("none");
    if !matches!(flow, "none" | "rtscts" | "xonxoff") {
        return Err(invalid(flow, FLOW));
    }
    modes.set(ControlModes::CRTSCTS, flow == "rtscts");

    if fields.next().is_some() {
        return Err(invalid(entry, ENTRY));
    }
    Ok(Entry { container, path, settings: LineSettings { baud, modes, has_xon_xoff: flow == "xonxoff" } })
}

fn is_container_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

fn parse_framing(framing: &str) -> Option<ControlModes> {
    let &[data_bits, parity, stop_bits] = framing.as_bytes() else { return None };
    let data_bits = match data_bits {
        b'5' => ControlModes::CS5,
        b'6' => ControlModes::CS6,
        b'7' => ControlModes::CS7,
        b'8' => ControlModes::CS8,
        _ => return None,
    };
    let parity = match parity.to_ascii_uppercase() {
        b'N' => ControlModes::empty(),
        b'E' => ControlModes::PARENB,
        b'O' => ControlModes::PARENB | ControlModes::PARODD,
        _ => return None,
    };
    let stop_bits = match stop_bits {
        b'1' => ControlModes::empty(),
        b'2' => ControlModes::CSTOPB,
        _ => return None,
    };
    Some(data_bits | parity | stop_bits)
}
