//! Reads one number per line from a serial port, and publishes each over MQTT.

use std::{
    env,
    error::Error,
    fs::File,
    io::{self, BufRead, BufReader},
    thread,
    time::Duration,
};

use self::fermyon::spin::mqtt::{Connection, Qos};

wit_bindgen::generate!({
    path: "../../src/wasm/wasm-capabilities/wit/mqtt",
    inline: "package example:sensor; world sensor { import fermyon:spin/mqtt@2.0.0; }",
    world: "example:sensor/sensor",
    generate_all,
});

const KEEP_ALIVE_SECONDS: u64 = 30;
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let [_, port, topic] = &env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: serial-sensor PORT TOPIC".into());
    };
    let address = env::var("BROKER").map_err(|_| "set BROKER to a URL such as mqtt://broker:1883")?;
    let broker = Connection::open(&address, "", "", KEEP_ALIVE_SECONDS)?;

    // Reading fails when the sensor is unplugged, and opening fails until it is back.
    loop {
        if let Err(error) = forward(port, &broker, topic) {
            eprintln!("failed to read {port}: {error}");
        }
        thread::sleep(REOPEN_INTERVAL);
    }
}

fn forward(port: &str, broker: &Connection, topic: &str) -> io::Result<()> {
    let mut lines = BufReader::new(File::open(port)?).split(b'\n');
    println!("opened {port}");
    // The sensor may be in the middle of a line.
    lines.next().transpose()?;

    for line in lines {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        let reading = line.trim();
        if !reading.parse().is_ok_and(f64::is_finite) {
            eprintln!("skipped {reading:?}, which is not a number");
            continue;
        }

        // After a failure, the next reading reconnects.
        match broker.publish(topic, reading.as_bytes(), Qos::AtLeastOnce) {
            Ok(()) => println!("published {reading}"),
            Err(error) => eprintln!("dropped {reading}: {error}"),
        }
    }
    Ok(())
}
