//! `wasmcloud:blobstore`.

use spin_sdk::wasip3::spawn;

use crate::{
    wasmcloud::blobstore::{
        blobstore::{ObjectId, copy_object, create_container, delete_container, get_container, move_object},
        types::Error,
    },
    wit_stream,
};

/// Writes an object of several chunks, and returns the results of the other calls on it.
pub async fn exercise() -> Result<String, Error> {
    let name = || "photos".to_owned();
    let id = |object: &str| ObjectId { container: name(), object: object.to_owned() };
    let content: Vec<u8> = (0..300_000_u32).map(|index| (index % 251) as u8).collect();

    let container = create_container(name()).await?;
    let (mut writer, body) = wit_stream::new();
    let written = content.clone();
    spawn(async move {
        writer.write_all(written).await;
    });
    container.write_data("a".to_owned(), body).await?;
    copy_object(id("a"), id("b")).await?;
    move_object(id("a"), id("c")).await?;

    let is_intact = container.get_data("b".to_owned(), 0, u64::MAX).await?.collect().await == content;
    let range = container.get_data("c".to_owned(), 1, 3).await?.collect().await;
    let size = container.object_info("c".to_owned()).await?.size;
    let names = container.list_objects().await?.collect().await;
    let moved = container.get_data("a".to_owned(), 0, 1).await.err();
    let duplicate = create_container(name()).await.err();
    delete_container(name()).await?;
    let deleted = get_container(name()).await.err();
    Ok(format!("{is_intact} {range:?} {size} {names:?}\n{moved:?} {duplicate:?} {deleted:?}"))
}
