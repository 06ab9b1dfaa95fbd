//! Tests the client against services that inject faults.

use std::{
    fs, future, io,
    sync::{Arc, Mutex},
};

use fs_utils::disk_budget::DiskBudget;
use futures::stream;
use http::{StatusCode, header};
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;

use super::*;
use crate::Algorithm;

const CHUNK_BYTES: usize = 1000;
const BLOB: &[u8] = &[7; 2500];

/// Serves `blob`, and breaks every connection after one chunk. Also returns the requested offsets.
fn unreliable(blob: &'static [u8]) -> (Repository, Arc<Mutex<Vec<usize>>>) {
    let offsets = Arc::new(Mutex::new(Vec::new()));
    let recorded = offsets.clone();
    let service = tower::service_fn(move |request: Request<Bytes>| {
        let range = request.headers().get(header::RANGE).map_or("0", |range| range.to_str().unwrap());
        let offset: usize = range.trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap();
        recorded.lock().unwrap().push(offset);

        let chunk = Bytes::from_static(&blob[offset..blob.len().min(offset + CHUNK_BYTES)]);
        let status = if chunk.is_empty() { StatusCode::RANGE_NOT_SATISFIABLE } else { StatusCode::PARTIAL_CONTENT };
        let frames = [Ok(Frame::data(chunk)), Err(io::Error::from(io::ErrorKind::ConnectionReset))];
        future::ready(Response::builder().status(status).body(StreamBody::new(stream::iter(frames))))
    });
    (Client::new(service).repository("app"), offsets)
}

fn responding(status: u16, body: &'static [u8]) -> Repository {
    let respond = move |_| future::ready(Response::builder().status(status).body(Full::new(Bytes::from_static(body))));
    Client::new(tower::service_fn(respond)).repository("app")
}

#[tokio::test(start_paused = true)]
async fn interrupted_download_is_resumed_and_verified() {
    for algorithm in Algorithm::ALL {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blob");
        let (repository, offsets) = unreliable(BLOB);

        repository.save_blob(algorithm.digest(BLOB), 2500, &path, DiskBudget::default()).await.unwrap();

        assert_eq!(fs::read(&path).unwrap(), BLOB);
        assert_eq!(*offsets.lock().unwrap(), [0, 1000, 2000, 2500]);
    }
}

#[tokio::test(start_paused = true)]
async fn download_that_a_power_cut_has_damaged_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("blob");
    fs::write(&path, [0; CHUNK_BYTES]).unwrap();
    let (repository, offsets) = unreliable(BLOB);

    repository.save_blob(Digest::of(BLOB), 2500, &path, DiskBudget::default()).await.unwrap();

    assert_eq!(fs::read(&path).unwrap(), BLOB);
    assert_eq!(*offsets.lock().unwrap(), [1000, 2000, 2500, 0, 1000, 2000, 2500]);
}

#[tokio::test(start_paused = true)]
async fn altered_or_oversized_download_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("blob");
    let repository = responding(200, BLOB);

    let altered = repository.save_blob(Digest::of(b"other"), 2500, &path, DiskBudget::default()).await;
    assert!(matches!(altered, Err(Error::WrongDigest { .. })) && !path.exists(), "{altered:?}");
    let oversized = repository.save_blob(Digest::of(BLOB), 2499, &path, DiskBudget::default()).await;
    assert!(matches!(oversized, Err(Error::TooLarge { .. })) && !path.exists(), "{oversized:?}");
}

#[tokio::test]
async fn reads_are_limited_and_verified_with_the_algorithm_of_their_digest() {
    const MANIFEST: &[u8] = br#"{"schemaVersion": 2}"#;
    let repository = responding(200, MANIFEST);
    for algorithm in Algorithm::ALL {
        let digest = algorithm.digest(MANIFEST);
        let other = algorithm.digest(b"other");

        assert_eq!(repository.manifest(&digest.to_string()).await.unwrap().content, MANIFEST);
        assert_eq!(repository.blob(digest, MANIFEST.len()).await.unwrap(), MANIFEST);
        assert!(matches!(repository.manifest(&other.to_string()).await, Err(Error::WrongDigest { .. })));
        assert!(matches!(repository.blob(other, MANIFEST.len()).await, Err(Error::WrongDigest { .. })));
        assert!(matches!(repository.blob(digest, MANIFEST.len() - 1).await, Err(Error::TooLarge { .. })));
    }
}

#[tokio::test]
async fn only_404_means_that_a_manifest_is_missing() {
    assert_eq!(responding(404, b"").manifest("v1").await.unwrap_err().to_string(), "the registry has no app:v1");
    assert!(responding(404, b"").find("v1").await.unwrap().is_none());
    assert!(responding(503, b"").find("v1").await.unwrap_err().is_transient());
    assert!(!responding(403, b"").find("v1").await.unwrap_err().is_transient());
}
