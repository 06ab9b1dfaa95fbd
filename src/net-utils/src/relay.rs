//! Two connections that are to be one.

use std::{io, pin::pin, time::Duration};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, copy_buf, sink, split};

/// What is read in one go.
const BUFFER_BYTES: usize = 32 * 1024;
/// How long a client has to hang up once its server has. Whoever hangs up first may lose what was said last.
const FAREWELL_MAX: Duration = Duration::from_secs(5);

/// Copies both ways, until the server has said all. A client that has said all goes on hearing; so does one whose server
/// no longer listens, since the answer may have been given before the question was whole.
///
/// # Errors
/// When one of the connections breaks.
pub async fn relay(client: impl AsyncRead + AsyncWrite, server: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let ((from_client, mut to_client), (from_server, mut to_server)) = (split(client), split(server));
    let (mut from_client, mut from_server) = (buffered(from_client), buffered(from_server));
    {
        let mut inwards = pin!(async {
            copy_buf(&mut from_client, &mut to_server).await?;
            to_server.shutdown().await
        });
        let mut outwards = pin!(async {
            copy_buf(&mut from_server, &mut to_client).await?;
            to_client.shutdown().await
        });
        tokio::select! {
            said = &mut outwards => said?,
            said = &mut inwards => match said {
                Ok(()) => return outwards.await,
                Err(broken) => tokio::time::timeout(FAREWELL_MAX, outwards).await.unwrap_or(Err(broken))?,
            },
        }
    }
    let _ = tokio::time::timeout(FAREWELL_MAX, copy_buf(&mut from_client, &mut sink())).await;
    Ok(())
}

fn buffered<R: AsyncRead>(from: R) -> BufReader<R> {
    BufReader::with_capacity(BUFFER_BYTES, from)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test]
    async fn who_has_said_all_goes_on_hearing() {
        let ((mut client, near), (mut server, far)) = (duplex(100), duplex(100));
        let relayed = tokio::spawn(relay(near, far));
        client.write_all(b"question").await.expect("written");
        client.shutdown().await.expect("said all");
        let mut question = String::new();
        server.read_to_string(&mut question).await.expect("read");
        assert_eq!(question, "question");
        server.write_all(b"answer").await.expect("written");
        drop(server);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("read");
        assert_eq!(answer, "answer");
        relayed.await.expect("no panic").expect("no error");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_hang_up_is_not_waited_for_for_ever() {
        let ((mut client, near), (server, far)) = (duplex(100), duplex(100));
        let relayed = tokio::spawn(relay(near, far));
        client.write_all(b"nobody reads this").await.expect("written");
        drop(server);
        relayed.await.expect("no panic").expect("no error");
        assert_eq!(client.read(&mut [0]).await.expect("the end"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_to_half_a_question_arrives() {
        // Which direction is looked at first is left to chance.
        for _ in 0..32 {
            let ((mut client, near), (mut server, far)) = (duplex(100), duplex(100));
            client.write_all(b"the half of it").await.expect("written");
            server.write_all(b"too long").await.expect("written");
            drop(server);
            let relayed = tokio::spawn(relay(near, far));
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.expect("read");
            assert_eq!(answer, "too long");
            relayed.await.expect("no panic").expect("no error");
        }
    }
}
