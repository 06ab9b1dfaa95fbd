"""Takes a Pod through its lifecycle, as `crictl` would, and checks every response against the CRI contract.

    lifecycle.py SOCKET {linux,wasm} IMAGE [events]

Pass `events` for runtimes that implement GetContainerEvents. Expected errors follow containerd 1.6: the message fragments
that kubelets and users match on, and either the specific status code or `UNKNOWN`, which containerd mostly returns.
"""

import pathlib
import sys
import tempfile
import threading
import time

import client
import streams
import v1_pb2 as v1

TIMEOUT = 60
UNKNOWN_ID = "0" * 64


def wait_until(what, condition):
    """Polls for a condition that has no event."""
    started = time.monotonic()
    while not condition():
        assert time.monotonic() - started < TIMEOUT, f"timed out waiting until {what}"
        time.sleep(0.005)


def assert_error(expected, fragment, call, **fields):
    code, text = client.expect_error(call, **fields)
    assert code in (expected, "UNKNOWN") and fragment in text, f"{fields}: {code}: {text}"


class Events:
    """Records the runtime's container and sandbox events."""

    def __init__(self, runtime):
        self._seen = {}
        self._stream = runtime.GetContainerEvents()
        # CRI does not acknowledge a subscription. Once the response headers arrive, no later event is missed.
        self._stream.initial_metadata()
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self):
        for event in self._stream:
            kind = v1.ContainerEventType.Name(event.container_event_type)
            self._seen.setdefault(event.container_id, []).append(kind.split("_")[1])

    def expect(self, object_id):
        expected = ["CREATED", "STARTED", "STOPPED", "DELETED"]
        wait_until(f"all events of {object_id} have arrived", lambda: len(self._seen.get(object_id, [])) >= len(expected))
        assert self._seen[object_id] == expected, self._seen


class Pod:
    """A Pod sandbox, with helpers to create containers in it."""

    def __init__(self, runtime, name):
        self.runtime = runtime
        self._log_dir = tempfile.TemporaryDirectory()
        self.logs = pathlib.Path(self._log_dir.name)
        # Give each container its own PID namespace; the CRI default is a shared one.
        security = {"namespace_options": {"pid": v1.CONTAINER}}
        self.config = {
            "metadata": {"name": name, "namespace": "default", "uid": f"uid-of-{name}"},
            "hostname": name,
            "log_directory": str(self.logs),
            "labels": {"app": name},
            "annotations": {"note": "kept"},
            "linux": {"security_context": security},
        }
        self.id = runtime.RunPodSandbox(config=self.config).pod_sandbox_id

    def create(self, name, image, **extra):
        config = {"metadata": {"name": name}, "image": {"image": image}, "log_path": f"{name}.log", **extra}
        response = self.runtime.CreateContainer(pod_sandbox_id=self.id, config=config, sandbox_config=self.config)
        return response.container_id

    def run(self, name, image, **extra):
        object_id = self.create(name, image, **extra)
        self.runtime.StartContainer(container_id=object_id)
        return object_id

    def log(self, name):
        """Returns a container's log as sorted (stream, line) pairs."""
        lines = [line.split(" ", 3) for line in (self.logs / f"{name}.log").read_text().splitlines()]
        assert all(tag == "F" for _, _, tag, _ in lines), lines
        return sorted((stream, text) for _, stream, _, text in lines)


def state(runtime, object_id):
    return v1.ContainerState.Name(runtime.ContainerStatus(container_id=object_id).status.state)


def check_version_and_status(runtime):
    version = runtime.Version(version="v1")
    assert version.runtime_name and version.runtime_api_version == "v1", version
    conditions = runtime.Status().status.conditions
    expected = {"RuntimeReady": True, "NetworkReady": True}
    if version.runtime_name == "coracle":
        expected["CapacityAvailable"] = True
    assert {c.type: c.status for c in conditions} == expected, conditions
    assert_error("INVALID_ARGUMENT", "metadata", runtime.RunPodSandbox, config={})
    assert_error("INVALID_ARGUMENT", 'no runtime for "missing" is configured', runtime.RunPodSandbox,
                 config={"metadata": {"name": "p", "uid": "u"}}, runtime_handler="missing")  # fmt: skip


def check_unknown_ids(runtime):
    """Calls on unknown IDs return NOT_FOUND, except removals, which are idempotent."""
    for call in (runtime.ContainerStatus, runtime.StartContainer, runtime.ReopenContainerLog):
        assert_error("NOT_FOUND", f'try to find container "{UNKNOWN_ID}": not found', call, container_id=UNKNOWN_ID)
    for call in (runtime.ContainerStats, runtime.UpdateContainerResources):
        assert_error("NOT_FOUND", "not found", call, container_id=UNKNOWN_ID)
    for call in (runtime.Exec, runtime.ExecSync):
        assert_error("NOT_FOUND", "not found", call, container_id=UNKNOWN_ID, cmd=["true"])
    assert_error("NOT_FOUND", "not found", runtime.Attach, container_id=UNKNOWN_ID, stdout=True)
    for call in (runtime.PodSandboxStatus, runtime.PortForward):
        assert_error("NOT_FOUND", "not found", call, pod_sandbox_id=UNKNOWN_ID)
    runtime.RemoveContainer(container_id=UNKNOWN_ID)
    runtime.RemovePodSandbox(pod_sandbox_id=UNKNOWN_ID)


def check_images(images, image):
    """Pulls, inspects and removes the image, and leaves it pulled."""
    spec = {"image": image}
    reference = images.PullImage(image=spec).image_ref
    known = images.ImageStatus(image=spec).image
    assert known.id == reference and image in known.repo_tags and known.size > 0, known
    assert known.repo_digests and known.repo_digests[0].startswith(image.rsplit(":", 1)[0] + "@sha256:"), known
    assert images.ImageStatus(image={"image": reference}).image.id == reference
    assert reference in [listed.id for listed in images.ListImages().images]
    images.RemoveImage(image=spec)
    images.RemoveImage(image=spec)
    assert not images.ImageStatus(image=spec).HasField("image")
    assert reference not in [listed.id for listed in images.ListImages().images]
    assert_error("NOT_FOUND", "not found", images.PullImage, image={"image": f"{image}-missing"})
    assert_error("INVALID_ARGUMENT", "invalid reference format", images.PullImage, image={"image": "No Image"})
    assert images.PullImage(image=spec).image_ref == reference
    assert images.ImageFsInfo().image_filesystems[0].fs_id.mountpoint


def check_sandbox(runtime, pod):
    status = runtime.PodSandboxStatus(pod_sandbox_id=pod.id).status
    assert status.state == v1.SANDBOX_READY and status.network.ip, status
    assert status.metadata.name == pod.config["metadata"]["name"], status
    assert dict(status.labels) == pod.config["labels"] and dict(status.annotations) == pod.config["annotations"], status
    assert runtime.PodSandboxStatus(pod_sandbox_id=pod.id[:13]).status.id == pod.id, "an ID prefix must be accepted"
    listed = {
        "ready": runtime.ListPodSandbox(filter={"id": pod.id, "state": {"state": v1.SANDBOX_READY}}),
        "labelled": runtime.ListPodSandbox(filter={"label_selector": pod.config["labels"]}),
    }
    assert all([item.id for item in response.items] == [pod.id] for response in listed.values()), listed
    assert not runtime.ListPodSandbox(filter={"id": pod.id, "state": {"state": v1.SANDBOX_NOTREADY}}).items
    other = {**pod.config, "hostname": "other"}
    assert_error("ALREADY_EXISTS", f'is reserved for "{pod.id}"', runtime.RunPodSandbox, config=other)


def check_exec(runtime, object_id):
    """Checks ExecSync and streaming Exec."""
    response = runtime.ExecSync(container_id=object_id, cmd=["sh", "-c", "echo out; echo err >&2; exit 3"])
    assert (response.stdout, response.stderr, response.exit_code) == (b"out\n", b"err\n", 3), response
    assert_error("INTERNAL", '"nope": executable file not found in $PATH', runtime.ExecSync,
                 container_id=object_id, cmd=["nope"])  # fmt: skip
    assert_error("DEADLINE_EXCEEDED", "", runtime.ExecSync, container_id=object_id, cmd=["sleep", "100"], timeout=1)
    assert_error("INVALID_ARGUMENT", "one of stdin, stdout, or stderr must be set", runtime.Exec,
                 container_id=object_id, cmd=["true"])  # fmt: skip
    assert_error("INVALID_ARGUMENT", "tty and stderr cannot both be true", runtime.Exec,
                 container_id=object_id, cmd=["true"], tty=True, stderr=True)  # fmt: skip

    script = "read word; echo got $word; echo aside >&2; exit 5"
    url = runtime.Exec(container_id=object_id, cmd=["sh", "-c", script], stdin=True, stdout=True, stderr=True).url
    connection = streams.Connection(url)
    connection.send(streams.STDIN, b"it\n")
    received = connection.read_to_end()
    assert (received[streams.STDOUT], received[streams.STDERR]) == (b"got it\n", b"aside\n"), received
    assert streams.exit_code(received) == 5, received


def check_resources(runtime, object_id):
    """Checks container stats and resource updates."""
    wait_until("CPU usage is reported", lambda: runtime.ContainerStats(
        container_id=object_id).stats.cpu.usage_core_nano_seconds.value > 0)  # fmt: skip
    stats = runtime.ContainerStats(container_id=object_id).stats
    assert stats.attributes.id == object_id and stats.memory.working_set_bytes.value > 0, stats
    listed = runtime.ListContainerStats(filter={"id": object_id}).stats
    assert [one.attributes.id for one in listed] == [object_id], listed
    runtime.UpdateContainerResources(container_id=object_id, linux={"memory_limit_in_bytes": 96 << 20})
    limits = runtime.ContainerStatus(container_id=object_id).status.resources.linux
    assert (limits.memory_limit_in_bytes, limits.cpu_quota) == (96 << 20, 50_000), "unset limits must not change"


def check_teardown(runtime, pod, *containers):
    """Removes the containers and the sandbox, checking that each call is idempotent."""
    for object_id in containers:
        runtime.RemoveContainer(container_id=object_id)
        runtime.RemoveContainer(container_id=object_id)
        assert_error("NOT_FOUND", "not found", runtime.ContainerStatus, container_id=object_id)
    runtime.StopPodSandbox(pod_sandbox_id=pod.id)
    runtime.StopPodSandbox(pod_sandbox_id=pod.id)
    assert runtime.PodSandboxStatus(pod_sandbox_id=pod.id).status.state == v1.SANDBOX_NOTREADY
    runtime.RemovePodSandbox(pod_sandbox_id=pod.id)
    runtime.RemovePodSandbox(pod_sandbox_id=pod.id)
    assert_error("NOT_FOUND", "not found", runtime.PodSandboxStatus, pod_sandbox_id=pod.id)


def linux(runtime, images, image, events):
    """Checks the lifecycle of a Pod with Linux containers."""
    check_images(images, image)
    pod = Pod(runtime, "linux")
    check_sandbox(runtime, pod)

    assert_error("NOT_FOUND", "failed to resolve image", pod.create, name="c", image=f"{image}-missing")
    script = "httpd -p 8080 -h /tmp; echo hello > /tmp/index.html; trap 'exit 7' TERM; echo out; echo err >&2; sleep 99999 & wait"
    limits = {"resources": {"memory_limit_in_bytes": 64 << 20, "cpu_period": 100_000, "cpu_quota": 50_000}}
    server = pod.create("server", image, command=["sh", "-c", script], linux=limits, labels={"part": "server"})
    assert_error("ALREADY_EXISTS", f'is reserved for "{server}"', pod.create, name="server", image=image)
    assert state(runtime, server) == "CONTAINER_CREATED"
    assert_error("FAILED_PRECONDITION", "CONTAINER_CREATED state", runtime.ExecSync, container_id=server, cmd=["true"])
    runtime.StartContainer(container_id=server)
    assert_error("FAILED_PRECONDITION", "CONTAINER_RUNNING state", runtime.StartContainer, container_id=server)
    status = runtime.ContainerStatus(container_id=server).status
    assert status.state == v1.CONTAINER_RUNNING and status.started_at >= status.created_at > 0, status
    assert status.image.image == image and "@sha256:" in status.image_ref, status
    assert status.log_path == str(pod.logs / "server.log"), status
    found = runtime.ListContainers(filter={"pod_sandbox_id": pod.id, "label_selector": {"part": "server"}}).containers
    assert [container.id for container in found] == [server], found

    check_exec(runtime, server)
    check_resources(runtime, server)
    wait_until("both lines are in the log", lambda: pod.log("server") == [("stderr", "err"), ("stdout", "out")])
    forward = streams.port_forward(runtime.PortForward(pod_sandbox_id=pod.id, port=[8080]).url, 8080)
    assert forward(b"GET /index.html HTTP/1.0\r\n\r\n").endswith(b"\r\n\r\nhello\n")

    echo = pod.run("echo", image, command=["cat"], stdin=True, stdin_once=True)
    connection = streams.Connection(runtime.Attach(container_id=echo, stdin=True, stdout=True, stderr=True).url)
    connection.send(streams.STDIN, b"hello\n")
    assert connection.read_until(streams.STDOUT, b"\n") == b"hello\n"
    # With `stdin_once`, stdin closes when the first client disconnects.
    connection.close()
    wait_until("the container has exited", lambda: state(runtime, echo) == "CONTAINER_EXITED")

    (pod.logs / "server.log").rename(pod.logs / "server.log.old")
    runtime.ReopenContainerLog(container_id=server)
    assert pod.log("server") == []
    runtime.StopContainer(container_id=server, timeout=TIMEOUT)
    runtime.StopContainer(container_id=server)
    status = runtime.ContainerStatus(container_id=server).status
    assert (status.state, status.exit_code, status.reason) == (v1.CONTAINER_EXITED, 7, "Error"), status
    assert status.finished_at >= status.started_at, status
    for call in (runtime.ExecSync, runtime.Exec):
        assert_error("FAILED_PRECONDITION", "CONTAINER_EXITED state", call, container_id=server, cmd=["true"])
    assert_error("FAILED_PRECONDITION", "CONTAINER_EXITED state", runtime.StartContainer, container_id=server)

    broken = pod.create("broken", image, command=["nope"])
    assert_error("INTERNAL", '"nope": executable file not found in $PATH', runtime.StartContainer, container_id=broken)
    status = runtime.ContainerStatus(container_id=broken).status
    assert (status.state, status.exit_code, status.reason) == (v1.CONTAINER_EXITED, 128, "StartError"), status
    # RemoveContainer also stops a running container.
    last = pod.run("last", image, command=["sleep", "99999"])
    check_teardown(runtime, pod, server, echo, last)
    for object_id in [pod.id, server, echo] if events else []:
        events.expect(object_id)


def wasm(runtime, images, image, events):
    """Checks the lifecycle of a Pod with a Wasm container that counts the bytes on its stdin."""
    assert images.ImageStatus(image={"image": image}).image.repo_tags == [image]
    pod = Pod(runtime, "wasm")
    check_sandbox(runtime, pod)
    counter = pod.run("counter", image, args=["stdin"], stdin=True, stdin_once=True)
    response = runtime.ExecSync(container_id=counter, cmd=["sh", "-c", "echo out; exit 3"])
    assert (response.stdout, response.exit_code) == (b"out\n", 3), response
    wait_until("memory usage is reported", lambda: runtime.ContainerStats(
        container_id=counter).stats.memory.working_set_bytes.value > 0)  # fmt: skip
    limits = {"memory_limit_in_bytes": 96 << 20, "cpu_period": 100_000, "cpu_quota": 50_000}
    runtime.UpdateContainerResources(container_id=counter, linux=limits)
    assert runtime.ContainerStatus(container_id=counter).status.resources.linux.cpu_quota == 50_000
    (pod.logs / "counter.log").rename(pod.logs / "counter.log.old")
    runtime.ReopenContainerLog(container_id=counter)
    connection = streams.Connection(runtime.Attach(container_id=counter, stdin=True, stdout=True).url, streams.V5)
    connection.send(streams.STDIN, b"four")
    connection.close_channel(streams.STDIN)
    assert connection.read_to_end()[streams.STDOUT] == b"4 bytes\n"
    wait_until("the container has exited", lambda: state(runtime, counter) == "CONTAINER_EXITED")
    assert pod.log("counter") == [("stdout", "4 bytes")]
    status = runtime.ContainerStatus(container_id=counter).status
    assert (status.exit_code, status.reason) == (0, "Completed"), status

    sleeper = pod.run("sleeper", image, args=["sleep", "9999999"])
    runtime.StopContainer(container_id=sleeper, timeout=1)
    assert runtime.ContainerStatus(container_id=sleeper).status.exit_code == 143
    check_teardown(runtime, pod, counter, sleeper)
    for object_id in [pod.id, counter, sleeper] if events else []:
        events.expect(object_id)


def main(socket, kind, image, *extra):
    runtime, images = client.connect(socket)
    check_version_and_status(runtime)
    check_unknown_ids(runtime)
    events = Events(runtime) if "events" in extra else None
    {"linux": linux, "wasm": wasm}[kind](runtime, images, image, events)
    print(f"{kind} Pod lifecycle passed")


main(*sys.argv[1:])
