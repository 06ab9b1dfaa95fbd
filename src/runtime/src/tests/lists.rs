//! Filters of the list calls.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn all_filter_fields_must_match() {
    let node = Node::start().await;
    let image = node.image("hello-http").await;
    let (first, second) = (node.sandbox("first").await.0, node.sandbox("second").await.0);
    let web = node.run(&first, container("web", &image, &[])).await;
    node.create(&second, container("idle", &image, &[])).await.expect("creation succeeds");
    let selector = |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();

    let running = Some(ContainerState::ContainerRunning);
    for (id, sandbox, state, pairs, expected) in [
        ("", "", None, &[][..], &["idle", "web"][..]),
        (&web[..12], &first[..12], running, &[(labels::CONTAINER_NAME, "web")], &["web"]),
        ("", &second[..], None, &[], &["idle"]),
        ("", "", running, &[], &["web"]),
        (&web[..], &second[..], None, &[], &[]),
        ("unknown", "", None, &[], &[]),
        ("", "", None, &[(labels::CONTAINER_NAME, "db")], &[]),
        ("", "", None, &[("zone", "")], &[]),
    ] {
        let filter = v1::ContainerFilter {
            id: id.to_owned(),
            pod_sandbox_id: sandbox.to_owned(),
            state: state.map(|state| v1::ContainerStateValue { state: state as i32 }),
            label_selector: selector(pairs),
        };
        let request = v1::ListContainersRequest { filter: Some(filter.clone()) };
        let listed = node.cri.runtime.clone().list_containers(request).await.expect("a list").into_inner().containers;
        let mut names = Vec::from_iter(listed.into_iter().filter_map(|item| Some(item.metadata?.name)));
        names.sort_unstable();
        assert_eq!(names, expected, "{filter:?}");
    }

    for (id, uid, expected) in [("", "uid-first", 1), (&first[..12], "uid-first", 1), (&second[..], "uid-first", 0)] {
        let label_selector = selector(&[(labels::POD_UID, uid)]);
        let filter = Some(v1::PodSandboxFilter { id: id.to_owned(), state: None, label_selector });
        let listed = node.cri.runtime.clone().list_pod_sandbox(v1::ListPodSandboxRequest { filter }).await;
        assert_eq!(listed.expect("a list").into_inner().items.len(), expected, "{id}");
    }
}
