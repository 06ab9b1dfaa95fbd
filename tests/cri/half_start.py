"""Does what a kubelet does that dies in the middle of a start: makes container `c` of a pod, and does not start it.

    half_start.py SOCKET POD IMAGE
"""

import sys

import client

socket, pod, image = sys.argv[1:]
runtime, _ = client.connect(socket)
[sandbox] = [sandbox for sandbox in runtime.ListPodSandbox().items if sandbox.metadata.name == pod]
labels = {**sandbox.labels, "io.kubernetes.container.name": "c"}
config = {"metadata": {"name": "c"}, "image": {"image": image}, "labels": labels, "log_path": "c/0.log"}
runtime.CreateContainer(pod_sandbox_id=sandbox.id, config=config, sandbox_config={"metadata": sandbox.metadata})
