//! The line settings of serial ports. WASI has no `tcsetattr`, so they come from a Pod annotation.

#[cfg(test)]
mod fuzz;
mod parser;
#[cfg(test)]
mod tests;

use std::{fs::File, io};

use rustix::{
    fs::{OFlags, fstat, major},
    io::Errno,
    termios::{ControlModes, InputModes, OptionalActions, SpecialCodeIndex, Termios, isatty, tcgetattr, tcsetattr},
};

use super::Device;
use crate::Supervisor;

/// The control modes that [`LineSettings`] determine.
const LINE_MODES: ControlModes = ControlModes::CSIZE
    .union(ControlModes::PARENB)
    .union(ControlModes::PARODD)
    .union(ControlModes::CMSPAR)
    .union(ControlModes::CSTOPB)
    .union(ControlModes::CRTSCTS);
/// The major numbers of pseudo-terminals.
const PTY_MAJORS: std::ops::RangeInclusive<u32> = 136..=143;
/// A driver may round the baud rate. A UART tolerates an error of one part in this many.
const BAUD_TOLERANCE: u32 = 20;
const XON: u8 = 0x11;
const XOFF: u8 = 0x13;

/// An invalid value of the annotation, or one that does not fit the container's devices.
#[derive(Debug, thiserror::Error)]
pub enum SerialError {
    /// An entry is malformed.
    #[error("{entry:?}: {value:?} is not {expected}")]
    Syntax {
        /// The entry.
        entry: String,
        /// Its invalid part.
        value: String,
        /// The valid values, as a noun phrase.
        expected: &'static str,
    },
    /// Two entries apply to the same port.
    #[error("{0} has more than one entry")]
    Duplicate(String),
    /// An entry names a path that is not a device of the container.
    #[error(
        "container {container} has no device {path}; add it, or start the entry with CONTAINER: if it is for another container"
    )]
    NoDevice {
        /// The container's name.
        container: String,
        /// The path in the entry.
        path: String,
    },
    /// A device of the container has an entry only for another container, whose name may be misspelled.
    #[error("{path} has settings for container {other}, but none for container {container}, which has that device")]
    OtherContainer {
        /// The container's name.
        container: String,
        /// The name in the entry.
        other: String,
        /// The path in the entry.
        path: String,
    },
    /// The device has no line settings.
    #[error("{0} is not a terminal")]
    NotTerminal(String),
    /// The device cannot be opened, or its driver does not support the settings.
    #[error("failed to apply the settings of {path}: {source}")]
    Apply {
        /// The path in the container.
        path: String,
        /// The cause.
        source: io::Error,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LineSettings {
    baud: u32,
    /// A subset of [`LINE_MODES`].
    modes: ControlModes,
    has_xon_xoff: bool,
}

/// Gives the devices of `container` the settings that `annotation` has for them.
pub(super) fn assign(annotation: &str, container: &str, devices: &mut [Device]) -> Result<(), SerialError> {
    let entries = parser::parse(annotation)?;
    for entry in entries.iter().filter(|entry| entry.container.is_none_or(|name| name == container)) {
        let Some(device) = devices.iter_mut().find(|device| device.container == entry.path) else {
            return Err(SerialError::NoDevice { container: container.to_owned(), path: entry.path.clone() });
        };
        if device.line.replace(entry.settings).is_some() {
            return Err(SerialError::Duplicate(entry.path.clone()));
        }
    }

    // CRI does not list a Pod's other containers, so their names cannot be validated.
    let lacks_settings = |path: &str| devices.iter().any(|device| device.container == path && device.line.is_none());
    match entries.into_iter().find(|entry| lacks_settings(&entry.path)) {
        Some(entry) => Err(SerialError::OtherContainer {
            container: container.to_owned(),
            other: entry.container.unwrap_or_default().to_owned(),
            path: entry.path,
        }),
        None => Ok(()),
    }
}

/// Applies the device's settings, if it has any, so that the Pod's status shows a failure. A guest would see only an errno.
pub(super) fn check(device: &Device, supervisor: &dyn Supervisor) -> Result<(), SerialError> {
    if device.line.is_none() {
        return Ok(());
    }

    let apply_error = |source| SerialError::Apply { path: device.container.clone(), source };
    let access = if device.is_readable { OFlags::RDONLY } else { OFlags::WRONLY };
    let file = supervisor.open_device(&device.host, access).map_err(apply_error)?;
    if !isatty(&file) {
        return Err(SerialError::NotTerminal(device.container.clone()));
    }
    configure(&file, device.line).map_err(apply_error)
}

/// Puts a terminal in raw mode. Without `settings`, it keeps its baud rate, framing and hardware flow control.
pub(super) fn configure(terminal: &File, settings: Option<LineSettings>) -> io::Result<()> {
    let desired = raw_mode(tcgetattr(terminal)?, settings)?;
    tcsetattr(terminal, OptionalActions::Now, &desired)?;

    // A pseudo-terminal has no line, and always reports eight bits without parity.
    let Some(settings) = settings else { return Ok(()) };
    if PTY_MAJORS.contains(&major(fstat(terminal)?.st_rdev)) {
        return Ok(());
    }

    // `tcsetattr` succeeds even if the driver has replaced what it does not support.
    let actual = tcgetattr(terminal)?;
    let has_baud = actual.output_speed().abs_diff(settings.baud) <= settings.baud / BAUD_TOLERANCE;
    if has_baud && actual.control_modes & LINE_MODES == settings.modes { Ok(()) } else { Err(Errno::NOTSUP.into()) }
}

fn raw_mode(mut termios: Termios, settings: Option<LineSettings>) -> io::Result<Termios> {
    let control_modes = termios.control_modes;
    termios.make_raw();
    termios.control_modes = control_modes | ControlModes::CREAD;
    termios.input_modes -= InputModes::IXOFF | InputModes::IXANY;
    let Some(settings) = settings else { return Ok(termios) };

    termios.control_modes -= LINE_MODES;
    termios.control_modes |= settings.modes | ControlModes::CLOCAL;
    termios.set_speed(settings.baud)?;

    // A byte with a parity or framing error is dropped.
    termios.input_modes.set(InputModes::INPCK | InputModes::IGNPAR, settings.modes.contains(ControlModes::PARENB));
    termios.input_modes.set(InputModes::IXON | InputModes::IXOFF, settings.has_xon_xoff);
    termios.special_codes[SpecialCodeIndex::VSTART] = XON;
    termios.special_codes[SpecialCodeIndex::VSTOP] = XOFF;
    Ok(termios)
}
