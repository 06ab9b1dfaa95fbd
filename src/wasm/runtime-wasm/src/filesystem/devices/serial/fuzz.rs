//! The fuzz target for the annotation's parser.

use fuzzer::Fuzzer;

#[test]
fn serial_annotation() {
    let seeds = [
        "/dev/ttyUSB0=115200,8N1",
        "/dev/ttyS0=9600; modem-1:/dev/ttyS1=19200,7E2,rtscts\n/dev/serial/by-path/pci-0:1.0=300,5o1,xonxoff",
        " /dev/./a=b = 1 , none ;",
    ];
    Fuzzer::new("serial_annotation", seeds).run_text(|text| {
        let entries = super::parser::parse(text).map_err(|error| error.to_string())?;
        for entry in entries {
            assert!(entry.path.starts_with('/') && entry.settings.baud > 0, "{entry:?}");
            assert!(super::LINE_MODES.contains(entry.settings.modes), "{entry:?}");
        }
        Ok(())
    });
}
