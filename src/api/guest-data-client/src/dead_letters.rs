//! The stored form of dead letters: messages whose handler has failed. The runtime parks and retries them, and
//! the CLI manages them.
//!
//! ```text
//! store                   key                               value
//! dead-letters/messages   WORKLOAD/CONSUMER/ID-BYTES        Letter
//! dead-letters/payloads   WORKLOAD/CONSUMER/ID-BYTES/INDEX  a chunk of a large payload; written first, deleted last
//! dead-letters/counters   WORKLOAD/changes                  incremented after each write
//!                         WORKLOAD/retries                  incremented to make all letters due
//! ```
//!
//! A guest cannot open a store whose name has a slash. A key holds the letter's size, so a listing gives the usage
//! of the quota.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt, future::try_join_all, try_join};
use keyvalue_proto::{Action, List, Operation, Output, Swap};
use prost::Message;

use crate::keyvalue::{Client, Error, Watch};

const MESSAGES: &str = "dead-letters/messages";
const PAYLOADS: &str = "dead-letters/payloads";
const COUNTERS: &str = "dead-letters/counters";
const CHANGES: &str = "changes";
const RETRIES: &str = "retries";

/// A larger payload is stored in chunks, so that reading a [`Letter`] is cheap.
const INLINE_BYTES_MAX: usize = 4 << 10;
const CHUNK_BYTES: usize = 512 << 10;
/// Bounds the work that a damaged record can cause. It exceeds the chunks of the largest message.
const CHUNKS_MAX: u32 = 64;
/// Added to the size of each letter for its key, so that a quota in bytes also bounds the number of keys.
const OVERHEAD_BYTES: usize = 512;

/// Identifies a letter in its namespace. Those of one consumer sort by age.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LetterKey {
    /// The name of the Deployment or other workload.
    pub workload: String,
    /// The containers that may retry the letter: `CONTAINER`, or `CONTAINER@NODE` in a DaemonSet and `CONTAINER@POD`
    /// in a StatefulSet.
    pub consumer: String,
    /// Hexadecimal digits, unique in the namespace.
    pub id: String,
    /// The size that counts against the quota.
    pub bytes: u64,
}

impl LetterKey {
    fn parse(key: &str) -> Option<Self> {
        let (workload, rest) = key.split_once('/')?;
        let (consumer, name) = rest.split_once('/')?;
        let (id, bytes) = name.split_once('-')?;
        Some(Self { workload: workload.into(), consumer: consumer.into(), id: id.into(), bytes: bytes.parse().ok()? })
    }
}

impl fmt::Display for LetterKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/{}-{}", self.workload, self.consumer, self.id, self.bytes)
    }
}

/// A parked message. Never reuse a tag.
#[derive(Clone, PartialEq, Message)]
pub struct Letter {
    /// The trigger's type, such as `mqtt`.
    #[prost(string, tag = "1")]
    pub trigger: String,
    /// The trigger's topic filter, subject or channel.
    #[prost(string, tag = "2")]
    pub filter: String,
    /// The Spin component's ID, or empty.
    #[prost(string, tag = "3")]
    pub component: String,
    /// The message's topic, subject or channel.
    #[prost(string, tag = "4")]
    pub topic: String,
    /// The NATS subject for a reply.
    #[prost(string, optional, tag = "5")]
    pub reply_to: Option<String>,
    /// The sender's W3C `traceparent`.
    #[prost(string, optional, tag = "6")]
    pub traceparent: Option<String>,
    /// In Unix seconds.
    #[prost(int64, tag = "7")]
    pub parked_at: i64,
    /// The handler's error when the letter was last written.
    #[prost(string, tag = "8")]
    pub error: String,
    /// The failed calls so far. Retries update it only if the Pod limits them, which spares the disks.
    #[prost(uint32, tag = "9")]
    pub attempts: u32,
    /// Whether retries have stopped until [`DeadLetters::resume`], after the last attempt or the guest's rejection.
    #[prost(bool, tag = "10")]
    pub is_stopped: bool,
    /// The payload's length.
    #[prost(uint64, tag = "11")]
    pub payload_bytes: u64,
    /// The payload, unless it has chunks. Use [`DeadLetters::payload`].
    #[prost(bytes = "bytes", tag = "12")]
    pub inline_payload: Bytes,
    /// The number of the payload's chunks.
    #[prost(uint32, tag = "13")]
    pub chunks: u32,
}

impl Letter {
    /// Returns the value of [`LetterKey::bytes`].
    pub fn size(&self) -> u64 {
        let text = [&self.filter, &self.component, &self.topic, &self.error].into_iter().chain(&self.reply_to);
        self.payload_bytes + (text.map(String::len).sum::<usize>() + OVERHEAD_BYTES) as u64
    }
}

/// The counters of a workload, by which its replicas notice each other's writes and the CLI's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Versions {
    /// Differs after a letter was added or removed.
    pub changes: Option<Bytes>,
    /// Differs after [`DeadLetters::retry_now`].
    pub retries: Option<Bytes>,
}

impl Versions {
    /// Reads the counters of `workload`, and adds them to `watch`.
    ///
    /// # Errors
    /// Fails as [`Client::execute`] does.
    pub async fn read(watch: &Watch, workload: &str) -> Result<Self, Error> {
        let read = async |counter| {
            let output =
                watch.execute(Operation::new(COUNTERS, &format!("{workload}/{counter}"), Action::Get(()))).await?;
            Ok::<_, Error>(if let Output::Value(value) = output { Some(value) } else { None })
        };
        let (changes, retries) = try_join!(read(CHANGES), read(RETRIES))?;
        Ok(Self { changes, retries })
    }
}

/// The dead letters of one namespace. Concurrent calls are batched. Every method fails as [`Client::execute`] does.
#[derive(Clone)]
pub struct DeadLetters(pub Arc<Client>);

impl DeadLetters {
    /// Lists the letters of `workload`, or of all workloads.
    pub async fn list(&self, workload: Option<&str>) -> Result<Vec<LetterKey>, Error> {
        let prefix = workload.map_or_else(String::new, |workload| format!("{workload}/"));
        Ok(self.keys(MESSAGES, &prefix).await?.iter().filter_map(|key| LetterKey::parse(key)).collect())
    }

    /// Returns `None` if the letter has been removed.
    pub async fn get(&self, key: &LetterKey) -> Result<Option<Letter>, Error> {
        self.read(MESSAGES, &key.to_string()).await?.map(|value| decode(key, value)).transpose()
    }

    /// Returns the payload of `letter`, or `None` if it has been removed.
    pub async fn payload(&self, key: &LetterKey, letter: &Letter) -> Result<Option<Vec<u8>>, Error> {
        let mut payload = letter.inline_payload.to_vec();
        for index in 0..letter.chunks.min(CHUNKS_MAX) {
            let Some(chunk) = self.read(PAYLOADS, &format!("{key}/{index}")).await? else { return Ok(None) };
            payload.extend_from_slice(&chunk);
        }
        Ok(Some(payload))
    }

    /// Stores a letter durably. After a failure, the call can be repeated with the same key.
    pub async fn put(&self, key: &LetterKey, mut letter: Letter, payload: &[u8]) -> Result<(), Error> {
        if payload.len() <= INLINE_BYTES_MAX {
            letter.inline_payload = Bytes::copy_from_slice(payload);
        } else {
            for chunk in payload.chunks(CHUNK_BYTES) {
                let set = Action::Set(Bytes::copy_from_slice(chunk));
                if let Err(error) = self.execute(PAYLOADS, &format!("{key}/{}", letter.chunks), set).await {
                    // Only `purge_chunks` would find the chunks of a letter that is never parked.
                    let _ = self.delete_chunks(key).await;
                    return Err(error);
                }
                letter.chunks += 1;
            }
        }

        // The client sends operations in order, so the increment follows the write.
        let name = key.to_string();
        let set = self.execute(MESSAGES, &name, Action::Set(letter.encode_to_vec().into()));
        try_join!(set, self.increment(&key.workload, CHANGES)).map(drop)
    }

    /// Changes a letter, unless it has been removed.
    pub async fn update(&self, key: &LetterKey, change: impl Fn(&mut Letter)) -> Result<(), Error> {
        let name = key.to_string();
        while let Some(stored) = self.read(MESSAGES, &name).await? {
            let mut letter = decode(key, stored.clone())?;
            change(&mut letter);

            let value = Bytes::from(letter.encode_to_vec());
            if value == stored {
                break;
            }
            let swap = Action::Swap(Swap { expected: Some(stored), value, revision: None });
            if self.execute(MESSAGES, &name, swap).await? == Output::Boolean(true) {
                break;
            }
        }
        Ok(())
    }

    /// Gives a letter all of its attempts again. They start after [`Self::retry_now`].
    pub async fn resume(&self, key: &LetterKey) -> Result<(), Error> {
        let resume = |letter: &mut Letter| {
            if std::mem::take(&mut letter.is_stopped) {
                letter.attempts = 0;
            }
        };
        self.update(key, resume).await
    }

    /// Makes the workload's replicas retry all letters that are not stopped.
    pub async fn retry_now(&self, workload: &str) -> Result<(), Error> {
        self.increment(workload, RETRIES).await
    }

    /// Removes a letter, if it exists. This also works while the store rejects other writes.
    pub async fn remove(&self, key: &LetterKey) -> Result<(), Error> {
        let name = key.to_string();
        let announce = self.increment(&key.workload, CHANGES).map(|_| Ok(()));
        try_join!(self.execute(MESSAGES, &name, Action::Delete(())), announce)?;
        self.delete_chunks(key).await
    }

    /// Removes the chunks that an interrupted call has left. Call it only when the user discards all letters of
    /// `workload`, since it can damage one that is being parked.
    pub async fn purge_chunks(&self, workload: &str) -> Result<(), Error> {
        for chunk in self.keys(PAYLOADS, &format!("{workload}/")).await? {
            let letter = chunk.rsplit_once('/').map_or("", |(letter, _)| letter);
            if self.read(MESSAGES, letter).await?.is_none() {
                self.execute(PAYLOADS, &chunk, Action::Delete(())).await?;
            }
        }
        Ok(())
    }

    async fn delete_chunks(&self, key: &LetterKey) -> Result<(), Error> {
        let chunks = if key.bytes <= INLINE_BYTES_MAX as u64 { 0 } else { key.bytes.div_ceil(CHUNK_BYTES as u64) };
        let names: Vec<_> = (0..chunks.min(CHUNKS_MAX.into())).map(|index| format!("{key}/{index}")).collect();
        let deletes: Vec<_> = names.iter().map(|name| self.execute(PAYLOADS, name, Action::Delete(()))).collect();
        try_join_all(deletes).await.map(drop)
    }

    async fn keys(&self, store: &str, prefix: &str) -> Result<Vec<String>, Error> {
        let mut keys: Vec<String> = Vec::new();
        loop {
            let after = Some(keys.last().map_or(prefix, String::as_str).to_owned());
            let Output::Keys(page) = self.execute(store, "", Action::List(List { after })).await? else {
                return Err(Error::Rejected("the server returned a result of the wrong type".to_owned()));
            };

            let has_more = page.more && page.keys.last().is_some_and(|key| key.starts_with(prefix));
            keys.extend(page.keys.into_iter().take_while(|key| key.starts_with(prefix)));
            if !has_more {
                return Ok(keys);
            }
        }
    }

    async fn increment(&self, workload: &str, counter: &str) -> Result<(), Error> {
        self.execute(COUNTERS, &format!("{workload}/{counter}"), Action::Increment(1)).await.map(drop)
    }

    async fn read(&self, store: &str, key: &str) -> Result<Option<Bytes>, Error> {
        let output = self.execute(store, key, Action::Get(())).await?;
        Ok(if let Output::Value(value) = output { Some(value) } else { None })
    }

    async fn execute(&self, store: &str, key: &str, action: Action) -> Result<Output, Error> {
        self.0.execute(Operation::new(store, key, action)).await
    }
}

fn decode(key: &LetterKey, value: Bytes) -> Result<Letter, Error> {
    Letter::decode(value)
        .map_err(|error| Error::Rejected(format!("failed to decode the dead letter {}: {error}", key.id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_format_is_read_whole() {
        let name = "sensors/app@edge-1/0641f0c2a9b3c5e1d2f3a-530";
        let value = b"\x0a\x04mqtt\x12\x04in/+\x1a\x05store\x22\x04in/a\x2a\x01r\x32\x01t\x38\x07\x42\x02no\x48\x03\x50\x01\x58\x02\x62\x0221\x68\x01";

        let key = LetterKey::parse(name).unwrap();
        assert_eq!((key.consumer.as_str(), key.bytes, key.to_string().as_str()), ("app@edge-1", 530, name));
        let expected = Letter {
            trigger: "mqtt".into(),
            filter: "in/+".into(),
            component: "store".into(),
            topic: "in/a".into(),
            reply_to: Some("r".into()),
            traceparent: Some("t".into()),
            parked_at: 7,
            error: "no".into(),
            attempts: 3,
            is_stopped: true,
            payload_bytes: 2,
            inline_payload: Bytes::from_static(b"21"),
            chunks: 1,
        };
        assert_eq!(decode(&key, Bytes::from_static(value)), Ok(expected));
    }
}
