//! Reading, writing and polling devices in WASI preview 1.

use std::{collections::HashMap, io, pin::pin, sync::Arc};

use futures::future::{self, Either};
use wasmtime_wasi::{
    p1::{
        WasiP1Ctx,
        types::{
            Ciovec, Errno, Error, Event, EventFdReadwrite, Eventrwflags, Eventtype, Iovec, Subscription, SubscriptionU,
        },
        wasi_snapshot_preview1::WasiSnapshotPreview1,
    },
    p2::bindings::filesystem::types::ErrorCode,
};
use wiggle::{GuestMemory, GuestPtr, GuestType};

use super::file::{DeviceFile, Direction, TRANSFER_BYTES_MAX};

/// The limit on the subscriptions of a poll that includes a device, which are copied to the host.
const SUBSCRIPTIONS_MAX: u32 = 4096;

/// The devices of an instance, by file descriptor.
pub(crate) type OpenDevices = HashMap<i32, OpenDevice>;

pub(crate) struct OpenDevice {
    pub file: Arc<DeviceFile>,
    pub is_nonblocking: bool,
}

impl OpenDevice {
    /// `fd_read`. Like wasmtime, it uses only the first buffer that is not empty.
    pub async fn read(&self, memory: &mut GuestMemory<'_>, buffers: GuestPtr<[Iovec]>) -> Result<u32, Error> {
        for buffer in buffers.iter() {
            let Iovec { buf, buf_len } = memory.read(buffer?)?;
            if buf_len == 0 {
                continue;
            }

            let read = match self.is_nonblocking {
                true => self.file.try_read(buf_len as usize).await,
                false => self.file.clone().read(buf_len as usize).await,
            };
            let bytes = read.map_err(to_errno)?;
            let length = u32::try_from(bytes.len())?;
            memory.copy_from_slice(&bytes, buf.as_array(length))?;
            return Ok(length);
        }
        Ok(0)
    }

    /// `fd_write`. The buffers are joined, because a device may treat each write as a message.
    pub async fn write(&self, memory: &mut GuestMemory<'_>, buffers: GuestPtr<[Ciovec]>) -> Result<u32, Error> {
        let mut bytes = Vec::new();
        for buffer in buffers.iter() {
            let Ciovec { buf, buf_len } = memory.read(buffer?)?;
            let length = buf_len.min(u32::try_from(TRANSFER_BYTES_MAX - bytes.len())?);
            if length > 0 {
                bytes.extend_from_slice(&memory.as_cow(buf.as_array(length))?);
            }
        }

        let length = bytes.len();
        let written = match self.is_nonblocking {
            true => self.file.try_write(bytes.into()).await,
            false => self.file.clone().write_all(bytes.into()).await.map(|()| length),
        };
        Ok(written.map_err(to_errno)?.try_into()?)
    }
}

pub(crate) fn to_errno(error: io::Error) -> Errno {
    if error.kind() == io::ErrorKind::WouldBlock { Errno::Again } else { ErrorCode::from(error).into() }
}

/// Returns whether one of `subscriptions` is for a device.
pub(crate) fn polls_device(
    devices: &OpenDevices,
    memory: &GuestMemory<'_>,
    subscriptions: GuestPtr<[Subscription]>,
) -> bool {
    let mut subscriptions = subscriptions.iter().map_while(|pointer| memory.read(pointer.ok()?).ok());
    !devices.is_empty() && subscriptions.any(|subscription| Watch::new(devices, &subscription).is_some())
}

/// `poll_oneoff`, if [`polls_device`]. wasmtime gets the other subscriptions.
pub(crate) async fn poll(
    devices: &OpenDevices,
    wasi: &mut WasiP1Ctx,
    memory: &mut GuestMemory<'_>,
    subscriptions: GuestPtr<[Subscription]>,
    events: GuestPtr<Event>,
) -> Result<u32, Error> {
    if subscriptions.len() > SUBSCRIPTIONS_MAX {
        return Err(Errno::Inval.into());
    }

    let mut watches = Vec::new();
    let mut others = Vec::new();
    for pointer in subscriptions.iter() {
        let subscription = memory.read(pointer?)?;
        match Watch::new(devices, &subscription) {
            Some(watch) => watches.push(watch),
            None => others.push(subscription),
        }
    }

    let waits: Vec<_> = watches.iter().map(|watch| Box::pin(watch.device.ready(watch.direction))).collect();
    let (mut ready, woken) = match future::select(pin!(poll_others(wasi, others)), future::select_all(waits)).await {
        Either::Left((events, _)) => (events?, None),
        Either::Right((((), index, _), _)) => (Vec::new(), Some(index)),
    };
    for (index, watch) in watches.iter().enumerate() {
        if woken == Some(index) || watch.device.is_ready(watch.direction) {
            ready.push(watch.event());
        }
    }

    let count = u32::try_from(ready.len())?;
    for (pointer, event) in events.as_array(count).iter().zip(ready) {
        memory.write(pointer?, event)?;
    }
    Ok(count)
}

/// Calls wasmtime's `poll_oneoff` on a scratch memory that holds `subscriptions`, followed by the events.
async fn poll_others(wasi: &mut WasiP1Ctx, subscriptions: Vec<Subscription>) -> Result<Vec<Event>, Error> {
    if subscriptions.is_empty() {
        return future::pending().await;
    }

    let count = u32::try_from(subscriptions.len())?;
    let input = GuestPtr::<Subscription>::new(0);
    let output = GuestPtr::<Event>::new(count * Subscription::guest_size());
    let alignment = Subscription::guest_align();
    let mut scratch = vec![0_u8; (output.offset() + count * Event::guest_size()) as usize + alignment];
    let start = scratch.as_ptr().addr().wrapping_neg() % alignment;
    let mut memory = GuestMemory::Unshared(&mut scratch[start..]);
    for (pointer, subscription) in input.as_array(count).iter().zip(subscriptions) {
        memory.write(pointer?, subscription)?;
    }

    let ready = wasi.poll_oneoff(&mut memory, input, output, count).await?;
    output.as_array(ready).iter().map(|pointer| Ok(memory.read(pointer?)?)).collect()
}

/// A subscription for a device.
struct Watch<'a> {
    device: &'a DeviceFile,
    direction: Direction,
    userdata: u64,
}

impl<'a> Watch<'a> {
    fn new(devices: &'a OpenDevices, subscription: &Subscription) -> Option<Self> {
        let (fd, direction) = match &subscription.u {
            SubscriptionU::FdRead(read) => (read.file_descriptor, Direction::Read),
            SubscriptionU::FdWrite(write) => (write.file_descriptor, Direction::Write),
            SubscriptionU::Clock(_) => return None,
        };
        Some(Self { device: &devices.get(&i32::from(fd))?.file, direction, userdata: subscription.userdata })
    }

    fn event(&self) -> Event {
        let type_ = match self.direction {
            Direction::Read => Eventtype::FdRead,
            Direction::Write => Eventtype::FdWrite,
        };
        let flags = if self.device.is_hung_up() { Eventrwflags::FD_READWRITE_HANGUP } else { Eventrwflags::empty() };
        Event {
            userdata: self.userdata,
            error: Errno::Success,
            type_,
            fd_readwrite: EventFdReadwrite { nbytes: 1, flags },
        }
    }
}
