//! Invalid and unsupported requests.

use runtime_ipc::protocol::FaultCode;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn unknown_ids_are_not_found_and_removal_is_idempotent() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let (sandbox, _) = node.sandbox("pod").await;
    let code = |outcome: Result<(), Status>| outcome.expect_err("must be rejected").code();
    assert_eq!(code(node.status("none").await.map(|_| ())), Code::NotFound);
    assert_eq!(code(node.sandbox_status("none").await.map(|_| ())), Code::NotFound);
    assert_eq!(code(node.start_container("none").await.map(drop)), Code::NotFound);
    assert_eq!(code(node.create("none", container("c", &image, &[])).await.map(|_| ())), Code::NotFound);

    let missing = node.create(&sandbox, container("c", "test.local/none:v1", &[])).await.expect_err("no such image");
    assert_eq!(missing.code(), Code::NotFound);
    assert!(missing.message().contains("test.local/none:v1"), "{missing}");
    node.remove_sandbox("none").await;
    node.stop_sandbox("none").await;

    // A unique ID prefix is accepted.
    assert_eq!(node.sandbox_status(&sandbox[..12]).await.expect("found").id, sandbox);
    node.stop_sandbox(&sandbox).await;
    let late = node.create(&sandbox, container("c", &image, &[])).await.expect_err("the sandbox is stopped");
    assert_eq!(late.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_wasm_fields_are_rejected_by_name() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let selinux_options = Some(v1::SeLinuxOption::default());
    let security = v1::LinuxSandboxSecurityContext { selinux_options, ..Default::default() };
    let linux = v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() };
    let config = v1::PodSandboxConfig { linux: Some(linux), ..node.sandbox_config("labelled") };
    let error = node.run_sandbox(config).await.expect_err("must be rejected");
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("seLinuxOptions"), "{error}");

    let (sandbox, _) = node.sandbox("plain").await;
    let again = node.run_sandbox(node.sandbox_config("plain")).await.expect("a retry succeeds");
    assert_eq!(again, sandbox, "a retry returns the same sandbox");
    let config = v1::ContainerConfig { tty: true, ..container("tty", &image, &[]) };
    let error = node.create(&sandbox, config).await.expect_err("must be rejected");
    assert!(error.message().starts_with("tty is not available"), "{error}");

    let mut runtime = node.cri.runtime.clone();
    let handler = "kata".to_owned();
    let request = v1::RunPodSandboxRequest { config: Some(node.sandbox_config("kata")), runtime_handler: handler };
    let error = runtime.run_pod_sandbox(request).await.expect_err("must be rejected");
    assert_eq!(error.message(), "failed to get sandbox runtime: no runtime for \"kata\" is configured");

    let container_id = node.run(&sandbox, container("sleeps", &image, &["sleep", "60000"])).await;
    let request = v1::ExecSyncRequest { container_id, cmd: vec!["fly".to_owned()], timeout: 0 };
    let error = runtime.exec_sync(request).await.expect_err("must be rejected");
    assert_eq!(error.message(), r#"exec: "fly": executable file not found in $PATH"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn wasm_exec_sync_limits_output_and_time() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let (sandbox, _) = node.sandbox("pod").await;
    let config =
        v1::ContainerConfig { command: vec!["probe".to_owned()], ..container("c", &image, &["sleep", "600000"]) };
    let id = node.run(&sandbox, config).await;
    let exec = async |script: &str, timeout| {
        let cmd = ["sh", "-c", script].map(str::to_owned).to_vec();
        node.cri.runtime.clone().exec_sync(v1::ExecSyncRequest { container_id: id.clone(), cmd, timeout }).await
    };

    let output = exec("probe long 3000000; echo done >&2; exit 3", 0).await.expect("the command runs").into_inner();
    assert_eq!((output.stdout.len(), &output.stderr[..], output.exit_code), (1 << 20, &b"done\n"[..], 3));
    assert_eq!(exec("probe spin", 1).await.expect_err("it times out").code(), Code::DeadlineExceeded);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_wasm_binaries_are_rejected_with_reason() {
    let node = Node::start().await;
    let file = node.path("broken.wasm");
    let reactor = b"\0asm\x01\0\0\0";
    let cases: [(&[u8], &str); 4] = [
        (b"\0asm\x01\0\0\0\xff\xff", "not a valid WebAssembly program"),
        (b"\0asm\x09\0\0\0", "known version"),
        (b"#!/bin/sh\n", "not a Wasm binary or an image archive"),
        (b"", "no image found"),
    ];

    for (bytes, problem) in cases {
        std::fs::write(&file, bytes).expect("write succeeds");
        let error = node.import(&file, "test.local/broken:v1").await.expect_err("must be rejected");
        assert!(matches!(&error, CallError::Fault(fault) if fault.code() == FaultCode::Invalid), "{error:?}");
        assert!(error.to_string().contains(problem), "{error}");
    }

    let images = node.cri.images.clone().list_images(v1::ListImagesRequest::default()).await.expect("a list");
    assert!(images.into_inner().images.is_empty());

    std::fs::write(&file, reactor).expect("write succeeds");
    node.import(&file, "test.local/reactor:v1").await.expect("it is valid");
    let (sandbox, _) = node.sandbox("pod").await;
    let error =
        node.create(&sandbox, container("c", "test.local/reactor:v1", &[])).await.expect_err("must be rejected");
    assert!(error.message().contains("_start"), "{error}");

    assert_eq!(node.sandbox_dirs(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn used_images_are_not_removed() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let (sandbox, _) = node.sandbox("pod").await;
    let id = node.run(&sandbox, container("sleeps", &image, &["sleep", "60000"])).await;
    let spec = Some(v1::ImageSpec { image: image.clone(), ..Default::default() });
    let mut images = node.cri.images.clone();
    let error = images.remove_image(v1::RemoveImageRequest { image: spec.clone() }).await.expect_err("in use");
    assert!(error.message().contains(&id), "{error}");

    node.remove(&id).await;
    let usage = images.image_fs_info(v1::ImageFsInfoRequest {}).await.expect("usage").into_inner();
    assert!(usage.image_filesystems[0].used_bytes.is_some_and(|bytes| bytes.value > 100_000));
    for _ in 0..2 {
        images.remove_image(v1::RemoveImageRequest { image: spec.clone() }).await.expect("removal succeeds");
    }

    let status = images.image_status(v1::ImageStatusRequest { image: spec, verbose: true }).await.expect("a response");
    assert_eq!(status.into_inner().image, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_or_unreachable_registry_is_reported() {
    let registry = test_support::FakeRegistry::start();
    registry.stall_on(Some("/v2/"));
    let host = registry.host().to_owned();
    let node = Node::start_with(move |config| {
        let registry = Registry { plain_http: true, ..Registry::default() };
        let registries = BTreeMap::from([(host.clone(), registry)]);
        Config { registries: Registries { registries, ..Registries::default() }, ..config }
    })
    .await;

    let pull = |name: &str| {
        let image = Some(v1::ImageSpec { image: name.to_owned(), ..Default::default() });
        let mut images = node.cri.images.clone();
        async move { images.pull_image(v1::PullImageRequest { image, ..Default::default() }).await }
    };
    let stalled = pull(&format!("{}/app:v1", registry.host())).await.expect_err("the registry never responds");
    assert_eq!(stalled.code(), Code::DeadlineExceeded, "{stalled}");

    let absent = pull("127.0.0.1:1/app:v1").await.expect_err("nothing is listening");
    assert!(absent.message().contains("127.0.0.1:1/app:v1"), "{absent}");
    assert_eq!(pull("").await.expect_err("no name").code(), Code::InvalidArgument);
    assert_eq!(pull("Not A Name").await.expect_err("no name").code(), Code::InvalidArgument);
}
