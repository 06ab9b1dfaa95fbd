use rustix::termios::LocalModes;

use super::*;

/// Returns the settings of the devices `/dev/a` and `/dev/by-path/0:1` of the container `app`.
fn assigned(annotation: &str) -> Result<[Option<LineSettings>; 2], String> {
    let mut devices = ["/dev/a", "/dev/by-path/0:1"].map(|path| Device::new(path, "", "rw").expect("a device"));
    assign(annotation, "app", &mut devices).map_err(|error| error.to_string())?;
    Ok(devices.map(|device| device.line))
}

fn default_termios() -> Termios {
    tcgetattr(File::open("/dev/ptmx").expect("a pseudo-terminal")).expect("a terminal")
}

#[test]
fn entries_apply_to_the_devices_of_their_container() {
    let plain = LineSettings { baud: 9600, modes: ControlModes::CS8, has_xon_xoff: false };
    let modes = ControlModes::CS7 | ControlModes::PARENB | ControlModes::CSTOPB | ControlModes::CRTSCTS;

    assert_eq!(assigned("/dev/a=9600"), Ok([Some(plain), None]));
    assert_eq!(assigned("other:/dev/b=1\n app:/dev//a = 9600, 8n1, none;"), Ok([Some(plain), None]));
    assert_eq!(
        assigned("/dev/a=9600,xonxoff; /dev/by-path/0:1=250000,7E2,rtscts"),
        Ok([Some(LineSettings { has_xon_xoff: true, ..plain }), Some(LineSettings { baud: 250_000, modes, ..plain })])
    );
}

#[test]
fn invalid_entries_are_rejected_with_their_cause() {
    for (annotation, cause) in [
        ("115200", "is not of the form"),
        ("/dev/a=9600,8N1,none,more", "is not of the form"),
        ("ttyUSB0=9600", "\"ttyUSB0\" is not an absolute path"),
        ("App:/dev/a=9600", "\"App\" is not a container name"),
        ("/dev/a=", "\"\" is not a baud rate"),
        ("/dev/a=0", "\"0\" is not a baud rate"),
        ("/dev/a=99999999999", "is not a baud rate"),
        ("/dev/a=9600,9N1", "\"9N1\" is not a framing"),
        ("/dev/a=9600,8N1,dtr", "\"dtr\" is not a flow control"),
        ("/dev/a=9600;app:/dev/a=300", "/dev/a has more than one entry"),
        ("/dev/b=9600", "container app has no device /dev/b"),
        ("ap:/dev/a=9600", "settings for container ap, but none for container app"),
    ] {
        let message = assigned(annotation).expect_err(annotation);
        assert!(message.contains(cause), "{annotation}: {message}");
    }
}

#[test]
fn settings_replace_those_of_the_terminal() {
    let mut termios = default_termios();
    termios.control_modes |= ControlModes::CRTSCTS | ControlModes::CSTOPB;
    let [settings, _] = assigned("/dev/a=19200,7O1,xonxoff").expect("valid settings");

    let termios = raw_mode(termios, settings).expect("a valid rate");

    assert_eq!(termios.output_speed(), 19200);
    assert_eq!(termios.control_modes & LINE_MODES, ControlModes::CS7 | ControlModes::PARENB | ControlModes::PARODD);
    assert!(termios.input_modes.contains(InputModes::IXON | InputModes::IXOFF | InputModes::INPCK));
}

#[test]
fn terminal_without_settings_is_raw_and_keeps_its_line() {
    let mut before = default_termios();
    before.control_modes |= ControlModes::PARENB | ControlModes::CRTSCTS;
    before.set_speed(4800).expect("a valid rate");

    let after = raw_mode(before.clone(), None).expect("no settings");

    assert_eq!((after.output_speed(), after.control_modes), (4800, before.control_modes));
    assert!(!after.local_modes.intersects(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG));
    assert!(!after.input_modes.intersects(InputModes::IXON | InputModes::ICRNL));
}
