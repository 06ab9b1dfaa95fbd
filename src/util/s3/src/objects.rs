//! The operations that take one request.

use base64::prelude::*;
use bytes::Bytes;
use http::{
    HeaderName, Response,
    header::{CONTENT_LENGTH, ETAG, LAST_MODIFIED},
};
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use md5::{Digest, Md5};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rusty_s3::{S3Action, actions::ListObjectsV2};

use crate::{Client, Error, client::Expect, xml::in_aws_namespace};

const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// One version of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The key, relative to the client's location.
    pub name: String,
    /// In bytes.
    pub size: u64,
    /// The time of the write, on the server's clock.
    pub modified: Timestamp,
    etag: Option<String>,
}

/// A part of a listing.
#[derive(Debug)]
pub struct Page {
    /// Up to 1,000 objects.
    pub objects: Vec<Object>,
    /// The continuation token, unless this is the last page.
    pub next: Option<String>,
}

impl Client {
    /// Returns `None` if the object does not exist.
    pub async fn head(&self, name: &str) -> Result<Option<Object>, Error> {
        let key = self.key(name)?;
        let response = match self.call(self.config.bucket.head_object(Some(&self.config.credentials), &key)).await {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?,
        };

        let size = header(&response, CONTENT_LENGTH).and_then(|size| size.parse().ok());
        let modified =
            header(&response, LAST_MODIFIED).and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        Ok(Some(Object {
            name: name.to_owned(),
            size: size.ok_or(Error::Malformed("the object's size"))?,
            modified: modified.unwrap_or_default(),
            etag: header(&response, ETAG).map(str::to_owned),
        }))
    }

    /// Reads `limit` bytes, or fewer at the end of the object. Fails if the object has been replaced.
    pub async fn read(&self, object: &Object, offset: u64, limit: usize) -> Result<Bytes, Error> {
        let length = object.size.saturating_sub(offset).min(limit as u64);
        if length == 0 {
            return Ok(Bytes::new());
        }

        let key = self.key(&object.name)?;
        let mut action = self.config.bucket.get_object(Some(&self.config.credentials), &key);
        action.headers_mut().insert("range", format!("bytes={offset}-{}", offset + length - 1));
        if let Some(etag) = &object.etag {
            action.headers_mut().insert("if-match", etag.as_str());
        }

        let body = self.transfer(action, Bytes::new(), Expect::Data(length as usize)).await?.into_body();
        if body.len() as u64 == length { Ok(body) } else { Err(Error::Malformed("the requested range")) }
    }

    /// Creates or replaces an object atomically.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), Error> {
        let key = self.key(name)?;
        self.send_data(self.config.bucket.put_object(Some(&self.config.credentials), &key), content).await?;
        Ok(())
    }

    /// Copies an object on the server. AWS limits this to 5 GiB.
    pub async fn copy(&self, from: &str, to: &str) -> Result<(), Error> {
        let source = format!("/{}/{}", self.config.bucket.name(), self.key(from)?);
        let key = self.key(to)?;
        let mut action = self.config.bucket.put_object(Some(&self.config.credentials), &key);
        action.headers_mut().insert("x-amz-copy-source", utf8_percent_encode(&source, PATH_ESCAPES).to_string());
        self.transfer(action, Bytes::new(), Expect::Stored).await?;
        Ok(())
    }

    /// Succeeds if the object does not exist.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let key = self.key(name)?;
        match self.call(self.config.bucket.delete_object(Some(&self.config.credentials), &key)).await {
            // Unlike AWS, Google Cloud Storage reports a missing object.
            Err(error) if error.is_not_found() && error.code() != Some("NoSuchBucket") => Ok(()),
            response => response.map(drop),
        }
    }

    /// Lists the objects whose names start with `prefix`, apart from those whose names are invalid, such as directory markers.
    pub async fn list(&self, prefix: &str, token: Option<String>) -> Result<Page, Error> {
        let root = self.location().prefix();
        let mut action = self.config.bucket.list_objects_v2(Some(&self.config.credentials));
        action.with_prefix(format!("{root}{prefix}"));
        if let Some(token) = token {
            action.with_continuation_token(token);
        }

        let body = self.call(action).await?.into_body();
        let listing =
            in_aws_namespace(&body, "ListBucketResult").and_then(|xml| ListObjectsV2::parse_response(&xml).ok());
        let listing = listing.ok_or(Error::Malformed("a valid listing"))?;
        let objects = listing.contents.into_iter().filter_map(|entry| {
            let name =
                entry.key.strip_prefix(root).filter(|name| name.starts_with(prefix) && self.key(name).is_ok())?;
            let modified = entry.last_modified.and_then(|time| time.parse().ok()).unwrap_or_default();
            Some(Object { name: name.to_owned(), size: entry.size.unwrap_or(0), modified, etag: entry.etag })
        });
        Ok(Page { objects: objects.collect(), next: listing.next_continuation_token })
    }

    /// The signature does not cover the body, so the server gets its checksum. Buckets with Object Lock require that.
    pub(crate) async fn send_data<'a>(&self, mut action: impl S3Action<'a>, data: Bytes) -> Result<String, Error> {
        let copy = data.clone();
        let checksum = tokio::task::spawn_blocking(move || BASE64_STANDARD.encode(Md5::digest(copy))).await;
        action.headers_mut().insert("content-md5", checksum.map_err(|error| Error::File(error.into()))?);

        let response = self.transfer(action, data, Expect::Document).await?;
        header(&response, ETAG).map(str::to_owned).ok_or(Error::Malformed("an ETag"))
    }
}

fn header(response: &Response<Bytes>, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}
