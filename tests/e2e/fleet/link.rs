//! Test fixture: a site's uplink, which counts the bytes from the hub and can fail after a number of them.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

pub struct Link {
    pub url: String,
    counters: Arc<Counters>,
}

struct Counters {
    received: AtomicU64,
    /// The value of `received` from which the link is down.
    limit: AtomicU64,
}

impl Link {
    /// Its threads end with the test's process.
    pub fn to(hub_url: &str) -> Self {
        let hub: SocketAddr = hub_url.trim_start_matches("https://").parse().expect("an address");
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let counters = Arc::new(Counters { received: AtomicU64::new(0), limit: AtomicU64::new(u64::MAX) });
        let link =
            Self { url: format!("https://{}", listener.local_addr().expect("an address")), counters: counters.clone() };

        thread::spawn(move || {
            for site in listener.incoming().flatten().filter(|_| !counters.is_down()) {
                let counters = counters.clone();
                thread::spawn(move || relay(&site, &TcpStream::connect(hub)?, &counters));
            }
        });
        link
    }

    pub fn received(&self) -> u64 {
        self.counters.received.load(Ordering::Relaxed)
    }

    pub fn cut_after(&self, bytes: u64) {
        self.counters.limit.store(self.received() + bytes, Ordering::Relaxed);
    }

    pub fn is_down(&self) -> bool {
        self.counters.is_down()
    }

    pub fn repair(&self) {
        self.counters.limit.store(u64::MAX, Ordering::Relaxed);
    }
}

impl Counters {
    fn is_down(&self) -> bool {
        self.received.load(Ordering::Relaxed) >= self.limit.load(Ordering::Relaxed)
    }
}

fn relay(site: &TcpStream, hub: &TcpStream, counters: &Counters) -> io::Result<()> {
    site.set_nodelay(true)?;
    hub.set_nodelay(true)?;
    let close = || [site, hub].map(|stream| stream.shutdown(Shutdown::Both));
    let close = &close;
    let mut from_site = site.try_clone()?;
    let mut to_hub = hub.try_clone()?;
    let mut from_hub = hub;
    let mut to_site = site;

    thread::scope(|scope| {
        scope.spawn(move || (io::copy(&mut from_site, &mut to_hub), close()));
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = from_hub.read(&mut buffer) {
            if counters.is_down() || to_site.write_all(&buffer[..length]).is_err() {
                break;
            }
            counters.received.fetch_add(length as u64, Ordering::Relaxed);
            if counters.is_down() {
                break;
            }
        }
        let _ = close();
    });
    Ok(())
}
