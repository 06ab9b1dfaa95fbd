//! `/v2/NAME/manifests/REFERENCE`.

use std::{collections::BTreeSet, time::Duration};

use axum::{
    body::{Body, HttpBody},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::{HeaderName, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use oci::{Digest, MANIFEST_BYTES_MAX};
use storage::StoreError;

use super::{CONTENT_DIGEST, Context, blobs};
use crate::{
    PATH,
    access::{self, Verb},
    error::Error,
    maintenance::{RELEASE_RETENTION, UPLOAD_RETENTION},
    manifest,
    names::{Name, Reference},
    repository::{Blob, Repository},
};

/// Confirms to a client that the referrers API will list its manifest.
const SUBJECT: HeaderName = HeaderName::from_static("oci-subject");
/// The time limit for receiving a manifest.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn get(context: &Context<'_>, name: &Name, reference: &Reference) -> Result<Response, Error> {
    let repository = context.registry.metadata.get(name).await?;
    let (digest, record) = repository.manifest(reference)?;
    blobs::serve(context, Blob { digest, size: record.size }, &record.media_type).await
}

pub async fn put(context: &Context<'_>, name: &Name, reference: &Reference, body: Body) -> Result<Response, Error> {
    let registry = context.registry;
    // Manifests are buffered, so this bounds their memory.
    let _permit = registry.uploads.acquire()?;
    let bytes = read_manifest(body).await?;
    let (digest, tag) = match reference {
        Reference::Tag(tag) => (Digest::of(&bytes), Some(tag.as_str())),
        Reference::Digest(expected) => match expected.algorithm().digest(&bytes) {
            actual if actual == *expected => (actual, None),
            actual => return Err(Error::WrongDigest { expected: *expected, actual: actual.into() }),
        },
    };

    let user = (!access::is_mirror(name)).then_some(context.user.name.as_str());
    let content_type = context.header(header::CONTENT_TYPE);
    let (mut record, non_distributable) = manifest::parse(&bytes, content_type, context.now(), user)?;
    let mut current = registry.metadata.get(name).await?;
    // A client may push them anyway, for a site without internet access.
    record.blobs.extend(non_distributable.into_iter().filter(|layer| current.blob(layer.digest).is_ok()));

    // A site copies only the entries of an index that its nodes can run.
    if context.parameter("sparse") == Some("true") {
        record.manifests.retain(|entry| current.manifests.contains_key(&entry.digest));
    }
    let may_move_tag = context.authorize(Verb::Update, Some(name)).await;
    let add = |repository: &mut Repository| {
        let moved_tag = repository.add_manifest(digest, record.clone(), tag)?;
        if moved_tag { may_move_tag.clone().map_err(Error::from) } else { Ok(()) }
    };
    // A dry run, so that a rejected manifest writes nothing.
    add(&mut current)?;

    // The layers were replicated when they were uploaded, but servers or files may have been lost since.
    let mut files: BTreeSet<Blob> = record.blobs.iter().chain(&record.manifests).copied().collect();
    let digests = files.iter().map(|blob| blob.digest).chain([digest]);
    let _holds: Vec<_> = digests.map(|digest| registry.blobs.hold(digest, Duration::ZERO)).collect();
    for blob in &files {
        registry.replicator.fetch(*blob, None).await.map_err(|error| match error {
            Error::Lost(digest) => Error::UnknownReference(digest),
            other => other,
        })?;
    }

    let mut writer = registry.blobs.writer().await?;
    writer.append(bytes.into(), record.size).await?;
    files.insert(writer.commit(digest).await?);
    registry.replicator.replicate(files.into_iter().collect()).await?;
    registry.metadata.update(name, add).await?;

    tracing::info!(user = context.user.name, repository = %name, tag, %digest, "pushed manifest");
    let location = format!("{PATH}/{name}/manifests/{digest}");
    let subject = record.subject.map(|subject| [(SUBJECT, subject.to_string())]);
    Ok((StatusCode::CREATED, subject, [(header::LOCATION, location), (CONTENT_DIGEST, digest.to_string())])
        .into_response())
}

pub async fn delete(context: &Context<'_>, name: &Name, reference: &Reference) -> Result<Response, Error> {
    let registry = context.registry;
    let delete =
        |released| registry.metadata.update(name, move |repository| repository.delete_manifest(reference, released));

    // The blobs become uploads that are about to expire, unless space is short.
    let released = context.now() - (UPLOAD_RETENTION - RELEASE_RETENTION).as_secs();
    match delete((!registry.is_half_full()).then_some(released)).await {
        Err(Error::Full(_) | Error::Store(StoreError::NoSpace)) => delete(None).await?,
        result => result?,
    }

    tracing::info!(user = context.user.name, repository = %name, %reference, "deleted manifest or tag");
    Ok(StatusCode::ACCEPTED.into_response())
}

async fn read_manifest(body: Body) -> Result<Bytes, Error> {
    let too_large = Error::TooLarge { subject: "manifest", limit: MANIFEST_BYTES_MAX as u64 };
    if body.size_hint().lower() > MANIFEST_BYTES_MAX as u64 {
        return Err(too_large);
    }

    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, MANIFEST_BYTES_MAX).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large),
        Ok(Err(error)) => Err(Error::Body(error.to_string())),
        Err(elapsed) => Err(Error::Body(elapsed.to_string())),
    }
}
