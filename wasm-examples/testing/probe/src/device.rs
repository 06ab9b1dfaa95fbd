//! Uses character devices as an ordinary program does.

use std::{
    ffi::CString,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    mem::MaybeUninit,
    os::fd::AsRawFd,
    process, thread,
    time::Duration,
};

/// Writes each line that it reads from the device back to it.
pub fn echo(path: &str) -> io::Result<()> {
    let device = File::options().read(true).write(true).open(path)?;
    println!("opened");

    for line in BufReader::new(&device).lines() {
        (&device).write_all(format!("echo: {}\n", line?).as_bytes())?;
    }
    Ok(())
}

/// Polls the device until that times out and until it has a line, which it prints. Then it reads twice more, prints the results, and
/// echoes once the device can be opened again.
pub fn watch(path: &str) -> io::Result<()> {
    let mut device = File::open(path)?;
    println!("readable: {}", is_readable(&device, 20)?);
    println!("readable: {}", is_readable(&device, 60_000)?);
    println!("{}", BufReader::new(&device).lines().next().transpose()?.unwrap_or_default());

    for _ in 0..2 {
        println!("{:?}", device.read(&mut [0]).map_err(|error| error.raw_os_error()));
    }
    drop(device);

    while File::open(path).is_err() {
        thread::sleep(Duration::from_millis(10));
    }
    echo(path)
}

fn is_readable(device: &File, timeout_ms: i32) -> io::Result<bool> {
    let mut fd = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer is to one valid entry.
    if unsafe { libc::poll(&raw mut fd, 1, timeout_ms) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd.revents & libc::POLLIN != 0)
}

/// Writes the numbers below `count` as lines, in one call, and then waits.
pub fn flood(path: &str, count: u64) -> io::Result<()> {
    let lines: String = (0..count).map(|number| format!("{number}\n")).collect();
    fs::write(path, lines)?;
    println!("written");
    thread::sleep(Duration::from_secs(600));
    Ok(())
}

/// Prints whether each path is a device, and the results of reading two bytes and of writing one.
pub fn try_each(paths: &[&str]) {
    let kind = |error: io::Error| error.kind();
    for path in paths {
        let is_device = is_device(path).map_err(kind);
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(2).read_to_end(&mut bytes)).map_err(kind);
        let write = File::options().write(true).open(path).and_then(|mut file| file.write(b"x")).map_err(kind);
        println!("{path} {is_device:?} {read:?} {write:?}");
    }
}

/// `FileTypeExt` is unstable on WASI.
fn is_device(path: &str) -> io::Result<bool> {
    let path = CString::new(path)?;
    let mut status = MaybeUninit::<libc::stat>::uninit();
    // SAFETY: both pointers are valid, and a successful call initializes `status`.
    unsafe {
        if libc::stat(path.as_ptr(), status.as_mut_ptr()) < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(status.assume_init().st_mode & libc::S_IFMT == libc::S_IFCHR)
    }
}

pub fn fail(error: &io::Error) -> ! {
    println!("error: {error}");
    process::exit(1)
}
