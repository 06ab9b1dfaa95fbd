//! `/v2/NAME/blobs/DIGEST` and `/v2/NAME/blobs/uploads/`.

use std::{ops::Range, time::Duration};

use axum::{
    body::{Body, HttpBody},
    response::{IntoResponse, Response},
};
use http::{Method, StatusCode, header};
use oci::Digest;

use super::{CONTENT_DIGEST, Context, METHOD_NOT_ALLOWED};
use crate::{
    PATH,
    access::Verb,
    blobs::{BLOB_BYTES_MAX, Hold},
    error::Error,
    names::Name,
    repository::{Blob, Repository},
    uploads::Upload,
};

pub async fn get(context: &Context<'_>, name: &Name, digest: Digest) -> Result<Response, Error> {
    let blob = context.registry.metadata.get(name).await?.blob(digest)?;
    serve(context, blob, "application/octet-stream").await
}

/// Responds with a file or a range of it, after fetching it from another server if necessary.
pub async fn serve(context: &Context<'_>, blob: Blob, media_type: &str) -> Result<Response, Error> {
    let is_head = context.method == Method::HEAD;
    match context.registry.replicator.fetch(blob, None).await {
        // A client that checks before it pushes must send the file again.
        Err(Error::Peers { .. }) if is_head => return Err(Error::UnknownBlob(blob.digest)),
        result => result?,
    }

    let size = blob.size;
    let requested = context.header(header::RANGE).filter(|_| !is_head).and_then(|range| parse_range(range, size));
    let (status, content_range) = match &requested {
        None => (StatusCode::OK, None),
        Some(range) if range.is_empty() => {
            let headers = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response());
        }
        Some(Range { start, end }) => {
            (StatusCode::PARTIAL_CONTENT, Some([(header::CONTENT_RANGE, format!("bytes {start}-{}/{size}", end - 1))]))
        }
    };

    let range = requested.unwrap_or(0..size);
    let headers = [
        (header::CONTENT_TYPE, media_type.to_owned()),
        (header::CONTENT_LENGTH, (range.end - range.start).to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (CONTENT_DIGEST, blob.digest.to_string()),
    ];
    let body = if is_head { Body::empty() } else { context.registry.blobs.read(blob, range).await? };
    Ok((status, headers, content_range, body).into_response())
}

/// Resolves a `Range` header against a file of `size` bytes. An empty result is unsatisfiable. `None` means that the
/// header is malformed or has several ranges, which RFC 9110 lets a server ignore.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => Some(size.saturating_sub(suffix.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

pub async fn delete(context: &Context<'_>, name: &Name, digest: Digest) -> Result<Response, Error> {
    context.registry.metadata.update(name, |repository| repository.delete_blob(digest)).await?;
    Ok(StatusCode::ACCEPTED.into_response())
}

/// Handles a mount, a monolithic upload, or the start of a session.
pub async fn start_upload(context: &Context<'_>, name: &Name, body: Body) -> Result<Response, Error> {
    let registry = context.registry;
    if let Some((blob, _hold)) = find_mount_source(context).await? {
        return add_blob(context, name, blob).await;
    }

    let digest = context.parameter("digest").map(Digest::parse).transpose()?;
    let mut upload = registry.uploads.start(&registry.blobs, name, &context.user.name).await?;
    let Some(digest) = digest else { return Ok(suspend(context, name, upload, StatusCode::ACCEPTED)) };
    upload.writer.append(body, BLOB_BYTES_MAX).await?;
    finish(context, name, upload, digest).await
}

/// Finds the blob to mount. An unreadable source looks like a missing one: the client gets an upload session.
async fn find_mount_source(context: &Context<'_>) -> Result<Option<(Blob, Hold)>, Error> {
    let (Some(digest), Some(from)) = (context.parameter("mount"), context.parameter("from")) else { return Ok(None) };
    let registry = context.registry;
    let digest = Digest::parse(digest)?;
    let from = Name::parse(from)?;
    if context.authorize(Verb::Get, Some(&from)).await.is_err() {
        return Ok(None);
    }

    let hold = registry.blobs.hold(digest, Duration::ZERO);
    let Ok(blob) = registry.metadata.get(&from).await?.blob(digest) else { return Ok(None) };
    Ok(registry.replicator.fetch(blob, None).await.ok().map(|()| (blob, hold)))
}

/// Handles a request on an upload session: its status, a chunk, the last chunk, or cancellation.
pub async fn continue_upload(context: &Context<'_>, name: &Name, id: &str, body: Body) -> Result<Response, Error> {
    let uploads = &context.registry.uploads;
    let resume = || uploads.resume(id, name, &context.user.name);
    let digest = match context.method {
        Method::GET => return Ok(suspend(context, name, resume()?, StatusCode::NO_CONTENT)),
        Method::DELETE => return resume().map(|_cancelled| StatusCode::NO_CONTENT.into_response()),
        Method::PATCH => None,
        Method::PUT => Some(Digest::parse(context.parameter("digest").unwrap_or_default())?),
        _ => return Err(METHOD_NOT_ALLOWED),
    };

    let mut upload = resume()?;
    let appended = match check_chunk(context.header(header::CONTENT_RANGE), upload.writer.size(), &body) {
        Ok(()) => upload.writer.append(body, BLOB_BYTES_MAX).await,
        Err(error) => Err(error),
    };
    match (appended, digest) {
        (Ok(()), Some(digest)) => finish(context, name, upload, digest).await,
        (Ok(()), None) => Ok(suspend(context, name, upload, StatusCode::ACCEPTED)),
        // The client can query the offset and continue.
        (Err(error @ (Error::InvalidChunk(_) | Error::Body(_))), _) => {
            uploads.suspend(upload);
            Err(error)
        }
        (Err(error), _) => Err(error),
    }
}

/// Checks that a chunk's `Content-Range`, if it has one, continues the upload at `offset`.
fn check_chunk(content_range: Option<&str>, offset: u64, body: &Body) -> Result<(), Error> {
    let Some(content_range) = content_range else { return Ok(()) };
    let length = || {
        let (first, last) = content_range.split_once('-')?;
        let first: u64 = first.parse().ok()?;
        let last: u64 = last.parse().ok()?;
        last.checked_add(1)?.checked_sub(first).filter(|_| first == offset)
    };
    let matches_body = |length: &u64| body.size_hint().exact().is_none_or(|exact| exact == *length);
    length().filter(matches_body).map(drop).ok_or(Error::InvalidChunk(offset))
}

/// Keeps the session open, and responds with its location and progress.
fn suspend(context: &Context<'_>, name: &Name, upload: Upload, status: StatusCode) -> Response {
    let headers = [
        (header::LOCATION, format!("{PATH}/{name}/blobs/uploads/{}", upload.id)),
        // By convention, an empty upload is also `0-0`.
        (header::RANGE, format!("0-{}", upload.writer.size().saturating_sub(1))),
    ];
    context.registry.uploads.suspend(upload);
    (status, headers).into_response()
}

async fn finish(context: &Context<'_>, name: &Name, upload: Upload, digest: Digest) -> Result<Response, Error> {
    let _hold = context.registry.blobs.hold(digest, Duration::ZERO);
    let blob = upload.writer.commit(digest).await?;
    add_blob(context, name, blob).await
}

/// Replicates a local file that the caller holds, then adds it to the repository.
async fn add_blob(context: &Context<'_>, name: &Name, blob: Blob) -> Result<Response, Error> {
    context.registry.replicator.replicate(vec![blob]).await?;
    let add = |repository: &mut Repository| {
        repository.add_blob(blob, context.now());
        Ok(())
    };
    context.registry.metadata.update(name, add).await?;

    let digest = blob.digest.to_string();
    let headers = [(header::LOCATION, format!("{PATH}/{name}/blobs/{digest}")), (CONTENT_DIGEST, digest)];
    Ok((StatusCode::CREATED, headers).into_response())
}
