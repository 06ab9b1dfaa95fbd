//! Measures how long the data directory's disk takes to sync a write. Every write to the API waits for that.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use super::report::{Report, Status};

const CHECK: &str = "disk-sync";
const SAMPLES: usize = 5;
/// With a higher median, rollouts are noticeably slow.
const SLOW: Duration = Duration::from_millis(100);
/// A disk that takes longer for all samples counts as hung.
const TIMEOUT: Duration = Duration::from_secs(10);
const FIX: &str = "move the data directory to an SSD, eMMC or A2-rated card";

pub fn check(dir: &Path, report: &mut Report) {
    // A call to a hung disk cannot be interrupted, so it gets a thread that is left behind.
    let (sender, receiver) = mpsc::channel();
    let measured_dir = dir.to_owned();
    thread::spawn(move || sender.send(measure(&measured_dir)));

    match receiver.recv_timeout(TIMEOUT) {
        Ok(Ok(samples)) => evaluate(samples, report),
        Ok(Err(error)) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
            report.add(CHECK, Status::Fail, format!("failed to write in {}: {error}", dir.display())).fix(FIX);
        }
        // Other checks report a directory that is read-only or full.
        Ok(Err(error)) => report.skip(CHECK, format!("failed to write in {}: {error}", dir.display())),
        Err(_) => {
            report.add(CHECK, Status::Fail, format!("{SAMPLES} syncs have not finished after {TIMEOUT:?}")).fix(FIX);
        }
    }
}

/// Appends pages to an unlinked file, as a write-ahead log would.
fn measure(dir: &Path) -> io::Result<[Duration; SAMPLES]> {
    let path = dir.join(format!(".coracle-doctor-{}", std::process::id()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;

    let mut samples = [Duration::ZERO; SAMPLES];
    for sample in &mut samples {
        let started = Instant::now();
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        *sample = started.elapsed();
    }
    Ok(samples)
}

fn evaluate(mut samples: [Duration; SAMPLES], report: &mut Report) {
    samples.sort();
    let median = samples[SAMPLES / 2];
    let message =
        format!("a sync takes {median:.1?} (median of {SAMPLES}; the slowest took {:.1?})", samples[SAMPLES - 1]);
    if median > SLOW {
        report.add(CHECK, Status::Warn, message).fix(FIX);
    } else {
        report.ok(CHECK, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_median_warns_but_one_slow_sync_does_not() {
        for (milliseconds, status) in [([2, 900, 1, 3, 2], Status::Ok), ([250, 2, 260, 240, 250], Status::Warn)] {
            let mut report = Report::default();
            evaluate(milliseconds.map(Duration::from_millis), &mut report);
            assert_eq!(report.status(), status, "{report}");
        }
    }

    #[test]
    fn measurement_leaves_no_file() {
        let dir = tempfile::tempdir().expect("create directory");
        measure(dir.path()).expect("measure");
        assert_eq!(fs::read_dir(dir.path()).expect("list directory").count(), 0);
    }
}
