//! Parses request paths. Repository names contain slashes, so a path is matched from its end.

use oci::Digest;

use crate::{
    PATH,
    error::Error,
    names::{Name, Reference},
};

pub enum Route {
    Version,
    Catalog,
    Repository(Name, Endpoint),
}

pub enum Endpoint {
    Tags,
    Manifest(Reference),
    /// A manifest whose reference is neither a digest nor a valid tag.
    MalformedTag,
    Referrers(Digest),
    Blob(Digest),
    Uploads,
    Upload(String),
}

impl Route {
    pub fn parse(path: &str) -> Result<Self, Error> {
        let path = match path.strip_prefix(PATH).ok_or(Error::NoEndpoint)? {
            "" | "/" => return Ok(Self::Version),
            "/_catalog" => return Ok(Self::Catalog),
            path => path.strip_prefix('/').ok_or(Error::NoEndpoint)?,
        };

        let segments: Vec<&str> = path.split('/').collect();
        let (name, endpoint) = match segments.as_slice() {
            [name @ .., "tags", "list"] => (name, Endpoint::Tags),
            [name @ .., "manifests", reference] => match Reference::parse(reference) {
                Err(Error::InvalidTag) => (name, Endpoint::MalformedTag),
                reference => (name, Endpoint::Manifest(reference?)),
            },
            [name @ .., "referrers", digest] => (name, Endpoint::Referrers(Digest::parse(digest)?)),
            [name @ .., "blobs", "uploads"] | [name @ .., "blobs", "uploads", ""] => (name, Endpoint::Uploads),
            [name @ .., "blobs", "uploads", id] => (name, Endpoint::Upload((*id).to_owned())),
            [name @ .., "blobs", digest] => (name, Endpoint::Blob(Digest::parse(digest)?)),
            _ => return Err(Error::NoEndpoint),
        };
        Ok(Self::Repository(Name::parse(&name.join("/"))?, endpoint))
    }
}
