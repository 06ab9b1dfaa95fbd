//! A connection of SPDY: streams that the client opens and both sides write to.

use std::{collections::HashMap, convert::Infallible, sync::Arc};

use futures::{SinkExt, StreamExt};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{mpsc, oneshot},
};
use tokio_util::{
    codec::{FramedRead, FramedWrite},
    sync::CancellationToken,
};

use crate::{
    frames::{Frame, FrameError, Frames},
    headers::Headers,
    pipes::{self, Feed, Incoming, Link, Outgoing, Parcel},
};

/// Answers and openings that wait to be sent.
const ASIDE_MAX: usize = 16;

/// A stream that is open.
#[derive(Debug)]
pub struct Stream {
    /// What it is for.
    pub headers: Headers,
    /// What the other side says.
    pub incoming: Incoming,
    /// What is said to it.
    pub outgoing: Outgoing,
    /// Tells when the other side wants no more of it.
    pub reset: Reset,
}

/// Tells the end of a stream that the other side did not let end by itself.
#[derive(Debug)]
pub struct Reset(oneshot::Receiver<Infallible>);

impl Reset {
    /// Resolves when the other side wants no more of the stream, or is gone.
    pub async fn heard(self) {
        // Nothing is ever sent: what is heard is that nobody could any more.
        let _ = self.0.await;
    }
}

/// One side of a connection, which ends when this and all its streams are gone.
#[derive(Debug)]
pub struct Session {
    routes: Arc<Routes>,
    queue: mpsc::Sender<Parcel>,
    aside: mpsc::Sender<Frame>,
    opened: mpsc::Receiver<Stream>,
    /// The number of the next stream that is opened here.
    next: u32,
}

impl Session {
    /// Speaks over a connection that both sides agreed to use for it.
    pub fn new(connection: impl AsyncRead + AsyncWrite + Send + 'static) -> (Self, Link) {
        let (input, output) = tokio::io::split(connection);
        let (queue, parcels) = pipes::outgoing();
        let (aside, said_aside) = mpsc::channel(ASIDE_MAX);
        let (opening, opened) = mpsc::channel(1);
        let routes = Arc::new(Routes::default());
        // What reads must not keep the connection from ending.
        let reader = Reader { routes: routes.clone(), queue: queue.downgrade(), aside: aside.clone(), opening };
        let writing = async move {
            if let Err(error) = write(output, parcels, said_aside).await {
                tracing::debug!(%error, "a connection of streams cannot be written to");
            }
        };
        let link = Link::new(CancellationToken::new(), reader.read(input), writing);
        (Self { routes, queue, aside, opened, next: 1 }, link)
    }

    /// The next stream that the other side opens; `None` when it is gone.
    pub async fn accept(&mut self) -> Option<Stream> {
        self.opened.recv().await
    }

    /// Opens a stream, as only clients do. `None` when the other side is gone.
    pub async fn open(&mut self, headers: Headers) -> Option<Stream> {
        let number = self.next;
        self.next += 2;
        let stream = self.routes.add(number, headers.clone(), &self.queue);
        self.aside.send(Frame::Open { stream: number, headers, last: false }).await.ok()?;
        Some(stream)
    }
}

/// Where what comes goes to.
#[derive(Debug, Default)]
struct Routes(Mutex<HashMap<u32, Route>>);

#[derive(Debug)]
struct Route {
    /// `None` once the other side has said all.
    feed: Option<Feed>,
    /// For [`Reset`], by being dropped.
    open: oneshot::Sender<Infallible>,
}

impl Route {
    /// Whether somebody here has a part of the stream that listens.
    fn is_heard(&self) -> bool {
        !self.open.is_closed() || self.feed.as_ref().is_some_and(|feed| !feed.is_closed())
    }
}

impl Routes {
    fn add(&self, number: u32, headers: Headers, queue: &mpsc::Sender<Parcel>) -> Stream {
        let (feed, incoming) = pipes::incoming();
        let (open, reset) = oneshot::channel();
        let mut routes = self.0.lock();
        routes.retain(|_, route| route.is_heard());
        routes.insert(number, Route { feed: Some(feed), open });
        Stream { headers, incoming, outgoing: Outgoing::new(number, queue.clone()), reset: Reset(reset) }
    }

    fn feed(&self, number: u32) -> Option<Feed> {
        self.0.lock().get(&number)?.feed.clone()
    }

    /// The other side has said all.
    fn finish(&self, number: u32) {
        if let Some(route) = self.0.lock().get_mut(&number) {
            route.feed = None;
        }
    }
}

/// What takes in frames.
struct Reader {
    routes: Arc<Routes>,
    queue: mpsc::WeakSender<Parcel>,
    aside: mpsc::Sender<Frame>,
    opening: mpsc::Sender<Stream>,
}

impl Reader {
    async fn read(self, input: impl AsyncRead + Unpin) {
        let mut frames = FramedRead::new(input, Frames::default());
        while let Some(frame) = frames.next().await {
            match frame {
                Ok(frame) => self.take(frame).await,
                Err(error) => {
                    tracing::debug!(%error, "a connection of streams broke");
                    break;
                }
            }
        }
        // Whoever reads from a stream hears its end.
        self.routes.0.lock().clear();
    }

    async fn take(&self, frame: Frame) {
        match frame {
            Frame::Open { stream: number, headers, last } => {
                // Without a queue everything was said already.
                let Some(queue) = self.queue.upgrade() else { return };
                if self.routes.0.lock().contains_key(&number) {
                    return drop(self.aside.send(Frame::Reset { stream: number }).await);
                }
                let stream = self.routes.add(number, headers, &queue);
                drop(queue);
                if last {
                    self.routes.finish(number);
                }
                // Where nobody takes it, it is gone with what is dropped here.
                let _ = self.aside.send(Frame::Reply { stream: number }).await;
                let _ = self.opening.send(stream).await;
            }
            Frame::Data { stream, bytes, last } => {
                if let Some(feed) = self.routes.feed(stream).filter(|_| !bytes.is_empty()) {
                    // Who does not listen any more misses nothing.
                    let _ = feed.send(Ok(bytes)).await;
                }
                if last {
                    self.routes.finish(stream);
                }
            }
            Frame::Reset { stream } => drop(self.routes.0.lock().remove(&stream)),
            Frame::Ping(number) => drop(self.aside.send(Frame::Ping(number)).await),
            Frame::Reply { .. } | Frame::GoAway => {}
        }
    }
}

/// Sends until all is said.
async fn write(
    output: impl AsyncWrite + Unpin,
    mut parcels: mpsc::Receiver<Parcel>,
    mut aside: mpsc::Receiver<Frame>,
) -> Result<(), FrameError> {
    let mut frames = FramedWrite::new(output, Frames::default());
    loop {
        // A stream is opened and taken before anything is said in it.
        let frame = tokio::select! {
            biased;
            Some(frame) = aside.recv() => frame,
            parcel = parcels.recv() => match parcel {
                Some(Parcel { stream, bytes, last }) => Frame::Data { stream, bytes, last },
                None => return frames.close().await,
            },
        };
        frames.feed(frame).await?;
        if aside.is_empty() && parcels.is_empty() {
            frames.flush().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn named(name: &str) -> Headers {
        Headers(vec![("streamtype".to_owned(), name.to_owned())])
    }

    #[tokio::test]
    async fn streams_are_opened_written_to_and_ended_each_on_its_own() {
        let (near, far) = tokio::io::duplex(1000);
        let ((mut client, client_link), (mut server, server_link)) = (Session::new(near), Session::new(far));
        let mut one = client.open(named("one")).await.expect("a stream");
        let mut two = client.open(named("two")).await.expect("a stream");
        let mut there = [server.accept().await.expect("a stream"), server.accept().await.expect("a stream")];
        assert_eq!(there.each_ref().map(|stream| stream.headers.get("streamtype").to_owned()), ["one", "two"]);

        let long = vec![7; 100_000];
        let mut heard = Vec::new();
        let (written, read) = tokio::join!(
            async {
                one.outgoing.write_all(&long).await?;
                one.outgoing.shutdown().await
            },
            there[0].incoming.read_to_end(&mut heard),
        );
        written.expect("written");
        assert_eq!(read.expect("read"), long.len());
        // The first is half closed, and still answers.
        there[0].outgoing.write_all(b"thanks").await.expect("written");
        there[0].outgoing.shutdown().await.expect("ended");
        let mut answer = String::new();
        one.incoming.read_to_string(&mut answer).await.expect("an answer");
        assert_eq!(answer, "thanks");

        two.outgoing.write_all(b"x").await.expect("written");
        assert_eq!(there[1].incoming.read_u8().await.expect("a byte"), b'x');
        drop((client, one, two));
        let [first, last] = there;
        drop(first);
        last.reset.heard().await;
        server_link.lost().await;
        drop((server, last.incoming, last.outgoing));
        tokio::join!(client_link.ended(), server_link.ended());
    }

    #[tokio::test]
    async fn a_stream_that_is_reset_ends_and_pings_are_answered() {
        let (mut near, far) = tokio::io::duplex(1000);
        let (mut server, _link) = Session::new(far);
        let mut client = FramedWrite::new(&mut near, Frames::default());
        client.send(Frame::Open { stream: 1, headers: named("one"), last: false }).await.expect("sent");
        let mut stream = server.accept().await.expect("a stream");
        client.send(Frame::Reset { stream: 1 }).await.expect("sent");
        client.send(Frame::Ping(9)).await.expect("sent");
        stream.reset.heard().await;
        assert_eq!(stream.incoming.read(&mut [0]).await.expect("the end"), 0);
        let mut answers = FramedRead::new(&mut near, Frames::default());
        assert_eq!(answers.next().await.expect("an answer").expect("a frame"), Frame::Reply { stream: 1 });
        assert_eq!(answers.next().await.expect("an answer").expect("a frame"), Frame::Ping(9));
    }
}
