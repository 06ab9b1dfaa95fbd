"""Creates container `c` of a Pod without starting it, like a kubelet that crashes between the two calls.

    create_container.py SOCKET POD IMAGE
"""

import sys

import client

socket, pod, image = sys.argv[1:]
runtime, _ = client.connect(socket)
[sandbox] = [sandbox for sandbox in runtime.ListPodSandbox().items if sandbox.metadata.name == pod]
labels = {**sandbox.labels, "io.kubernetes.container.name": "c"}
config = {"metadata": {"name": "c"}, "image": {"image": image}, "labels": labels, "log_path": "c/0.log"}
runtime.CreateContainer(pod_sandbox_id=sandbox.id, config=config, sandbox_config={"metadata": sandbox.metadata})
