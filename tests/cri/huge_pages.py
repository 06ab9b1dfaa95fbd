"""Starts and resizes a Linux container with the huge pages limits that the upstream kubelet sends for a Pod that requests none.

    huge_pages.py SOCKET IMAGE
"""

import pathlib
import sys

import client
import v1_pb2 as v1

socket, image = sys.argv[1:]
runtime, images = client.connect(socket)
images.PullImage(image={"image": image})

sizes = [int(path.name.removeprefix("hugepages-").removesuffix("kB")) for path in pathlib.Path("/sys/kernel/mm/hugepages").glob("*")]
names = [f"{size >> 20}GB" if size >= 1 << 20 else f"{size >> 10}MB" if size >= 1 << 10 else f"{size}KB" for size in sizes]
resources = {"cpu_shares": 2, "hugepage_limits": [{"page_size": name, "limit": 0} for name in names or ["2MB"]]}

pod = {"metadata": {"name": "huge-pages", "namespace": "default", "uid": "huge-pages"}}
sandbox = runtime.RunPodSandbox(config=pod).pod_sandbox_id
config = {"metadata": {"name": "c"}, "image": {"image": image}, "command": ["sleep", "100000"], "linux": {"resources": resources}}
container = runtime.CreateContainer(pod_sandbox_id=sandbox, config=config, sandbox_config=pod).container_id
runtime.StartContainer(container_id=container)
runtime.UpdateContainerResources(container_id=container, linux=resources)
assert runtime.ContainerStatus(container_id=container).status.state == v1.CONTAINER_RUNNING
runtime.RemovePodSandbox(pod_sandbox_id=sandbox)
