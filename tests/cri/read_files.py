"""Prints the log of the named Pod's container as `crictl logs` finds it, and then a file of the container through exec."""

import sys
from pathlib import Path

import client

socket, pod, path = sys.argv[1:]
runtime, _ = client.connect(socket)
[container] = runtime.ListContainers(filter={"label_selector": {"io.kubernetes.pod.name": pod}}).containers
print(Path(runtime.ContainerStatus(container_id=container.id).status.log_path).read_text(), end="")
print(runtime.ExecSync(container_id=container.id, cmd=["cat", path]).stdout.decode(), end="")
