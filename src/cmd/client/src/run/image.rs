//! Pushes the image of a build to the cluster registry.

use kube::Client;
use project::{Image, Target};

use crate::{
    ClientError,
    push::{self, Payload},
};

/// Returns the reference that the Pods use. A built image has it once it is pushed.
pub fn reference(image: &Image, target: &Target) -> Result<String, ClientError> {
    match image {
        Image::Reference(reference) => Ok(reference.clone()),
        Image::Built { artifact, .. } => push::reference(&Payload::from(&**artifact), &target.repository()),
        Image::Linux(image) => push::reference(&image.content, &target.repository()),
    }
}

/// Pushes the image, if it was built.
pub async fn push(image: &Image, client: &Client, target: &Target) -> Result<(), ClientError> {
    let payload = match image {
        Image::Reference(_) => return Ok(()),
        Image::Built { artifact, .. } => &Payload::from(&**artifact),
        Image::Linux(image) => &image.content,
    };
    push::push(client, payload, &target.repository()).await
}
