"""Removes all Pod sandboxes from the runtime at the given socket."""

import sys

import client

runtime, _ = client.connect(sys.argv[1])
for sandbox in runtime.ListPodSandbox().items:
    runtime.StopPodSandbox(pod_sandbox_id=sandbox.id)
    runtime.RemovePodSandbox(pod_sandbox_id=sandbox.id)
