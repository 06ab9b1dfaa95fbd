//! Code that is corrupt or foreign is compiled again.

use std::os::unix::fs::PermissionsExt;

use super::*;

#[tokio::test]
async fn corrupt_code_is_compiled_again() {
    let node = Node::new();
    let path = node.import("app", &small_binary(1, 7)).await;
    let original = fs::read(&path).expect("read succeeds");

    // The ELF header, the code, the metadata, its length and the checksum.
    for offset in [0, original.len() / 2, original.len() - 30, original.len() - 6, original.len() - 1] {
        flip_byte(&path, offset);
        assert_eq!(node.run("app").await, 1007);
        assert!(fs::read(&path).expect("read succeeds") == original, "offset {offset}");
    }
    for length in [0, 10, original.len() - 1] {
        fs::write(&path, &original[..length]).expect("write succeeds");
        assert_eq!(node.run("app").await, 1007);
    }
}

#[tokio::test]
async fn code_of_another_binary_or_engine_is_compiled_again() {
    let node = Node::new();
    let other_engine = Node::with(|config| config.memory_reservation = 64 << 20);
    let path = node.import("app", &small_binary(1, 7)).await;

    for foreign in
        [node.import("other", &small_binary(2, 8)).await, other_engine.import("app", &small_binary(1, 7)).await]
    {
        fs::copy(foreign, &path).expect("copy succeeds");
        assert_eq!(node.run("app").await, 1007);
    }
}

#[tokio::test]
async fn code_that_others_can_write_is_compiled_again() {
    let node = Node::new();
    let path = node.import("app", &small_binary(1, 7)).await;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).expect("chmod succeeds");

    node.code("app").await;

    assert_eq!(fs::metadata(&path).expect("a file").mode() & 0o777, 0o600);
}

#[tokio::test]
async fn image_with_a_corrupt_binary_is_absent_until_it_is_fetched_again() {
    let node = Node::new();
    let binary = small_binary(1, 7);
    fs::remove_file(node.import("app", &binary).await).expect("removal succeeds");
    fs::write(node.store.blobs.path(&Digest::of(&binary)), small_binary(1, 8)).expect("write succeeds");

    let error = node.store.resolve("app").await.expect_err("the blob is corrupt");

    assert!(matches!(error, crate::ImageError::NotFound { .. }), "{error}");
    assert_eq!(node.files(), [] as [PathBuf; 0]);
    node.import("app", &binary).await;
    assert_eq!(node.run("app").await, 1007);
}
