//! Frames and their descriptors, from a queue to a reader.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
};

use component_base::{Entropy, entropy::SeededEntropy};
use futures::FutureExt;
use parking_lot::Mutex;

use super::*;

pub(super) fn sockets() -> (Socket, Socket) {
    let (one, other) = pair().unwrap();
    (Socket::register(one).unwrap(), Socket::register(other).unwrap())
}

fn descriptor() -> OwnedFd {
    pair().unwrap().0
}

fn inodes(fds: &[OwnedFd]) -> Vec<u64> {
    fds.iter().map(|fd| rustix::fs::fstat(fd).unwrap().st_ino).collect()
}

/// Sends a frame for each length and number of descriptors, and checks that each arrives whole.
async fn transfer(frames: &[(usize, usize)], limits: Limits) -> io::Result<()> {
    let (ours, theirs) = sockets();
    let (sender, outbox) = queue();
    let mut expected = Vec::new();
    for (index, (length, descriptors)) in frames.iter().enumerate() {
        let payload = vec![index as u8; *length];
        let fds = Vec::from_iter((0..*descriptors).map(|_| descriptor()));
        expected.push((payload.clone(), inodes(&fds)));
        sender.send(frame::encode(&payload), fds)?;
    }
    drop(sender);

    let receive = async {
        let mut reader = FrameReader::new(&theirs, limits);
        for expected in expected {
            let frame = reader.read().await?;
            assert!((frame.payload, inodes(&frame.fds)) == expected, "{frames:?}");
        }
        Ok(())
    };
    tokio::try_join!(outbox.write_to(&ours), receive).map(drop)
}

#[tokio::test]
async fn frames_of_any_length_keep_their_own_descriptors() {
    const LENGTHS: [usize; 10] = [0, 0, 1, 100, 4089, 4090, 4091, 4096, 70_000, 1 << 20];

    for seed in 0..100 {
        let mut choices = [0; 40];
        SeededEntropy::new(seed).fill(&mut choices);
        let frames = choices.chunks(2).map(|it| (LENGTHS[usize::from(it[0]) % LENGTHS.len()], usize::from(it[1]) % 3));

        transfer(&Vec::from_iter(frames), Limits::NONE).await.unwrap();
    }
}

#[tokio::test]
async fn frame_larger_than_the_socket_buffer_arrives_whole() {
    transfer(&[(4 << 20, 1)], Limits::NONE).await.unwrap();
}

#[tokio::test]
async fn frame_beyond_the_limit_is_rejected() {
    let error = transfer(&[(1 << 20, 0)], Limits { bytes: 64 << 10, descriptors: 0 }).await.unwrap_err();

    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[tokio::test]
async fn descriptors_beyond_the_limit_are_closed_even_if_each_byte_has_one() {
    let (sender, receiver) = sockets();
    for byte in frame::encode(&[0; 20]) {
        sender.send(&[byte], &[descriptor().as_fd()]).await.unwrap();
    }

    let frame = FrameReader::new(&receiver, Limits { bytes: 20, descriptors: 1 }).read().await.unwrap();

    assert_eq!(frame.fds.len(), 1);
}

#[tokio::test]
async fn flood_of_frames_does_not_starve_the_rest_of_the_task() {
    const FRAMES: usize = 1000;
    let (sender, receiver) = sockets();
    sender.send(&frame::encode(&[0; 100]).repeat(FRAMES), &[]).await.unwrap();
    let mut reader = FrameReader::new(&receiver, Limits::NONE);
    reader.read().await.unwrap();

    // With the task's budget spent, a read must yield although the socket has data.
    while tokio::task::coop::consume_budget().now_or_never().is_some() {}
    let read_without_yielding = std::iter::from_fn(|| reader.read().now_or_never()).take(FRAMES).count();

    assert!(read_without_yielding < 100, "{read_without_yielding}");
}

#[test]
fn blocking_reader_leaves_the_next_frame_and_its_descriptors() {
    let (sender, receiver) = pair().unwrap();
    send_blocking(sender.as_fd(), &frame::encode_json(&"first").unwrap(), &[]).unwrap();
    send_blocking(sender.as_fd(), &frame::encode_json(&"second").unwrap(), &[descriptor().as_fd()]).unwrap();

    for (text, descriptors) in [("first", 0), ("second", 1)] {
        let (message, fds) = Frame::read_blocking(receiver.as_fd()).unwrap().into_json::<String>().unwrap();
        assert_eq!((message.as_str(), fds.len()), (text, descriptors));
    }
}

#[tokio::test]
async fn frames_are_counted_until_they_are_written() {
    let (ours, theirs) = sockets();
    let (sender, outbox) = queue();
    sender.send(frame::encode(b"message"), vec![descriptor()]).unwrap();
    assert_eq!(sender.queued(), 1);

    let mut reader = FrameReader::new(&theirs, Limits::NONE);
    tokio::select! {
        result = outbox.write_to(&ours) => panic!("the writer has stopped: {result:?}"),
        frame = reader.read() => assert_eq!(frame.unwrap().fds.len(), 1),
    }

    assert_eq!(sender.queued(), 0);
}

#[test]
fn only_a_call_without_a_response_is_cancelled() {
    let calls = PendingCalls::default();
    let cancelled = Mutex::new(Vec::new());
    let cancel = |id| cancelled.lock().push(id);
    let respond = |id| {
        calls.complete(id, "response");
        Ok(())
    };

    assert_eq!(calls.call(respond, cancel).now_or_never().unwrap().unwrap(), Some("response"));
    assert!(calls.call(|_| Ok(()), cancel).now_or_never().is_none());

    assert_eq!(*cancelled.lock(), [1]);
}

#[tokio::test]
async fn closing_ends_pending_and_later_calls() {
    let calls = PendingCalls::<()>::default();
    let call = || calls.call(|_| Ok(()), |_| panic!("nothing is left to cancel"));

    let (pending, ()) = futures::join!(call(), async { calls.close() });

    assert_eq!((pending.unwrap(), call().await.unwrap()), (None, None));
}
