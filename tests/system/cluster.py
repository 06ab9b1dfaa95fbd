"""The cluster in the guest. kubectl and the HTTP client run on the host, where they are not emulated."""

import http.client
import subprocess
from pathlib import Path

from checks import Failure, eventually, expect, expect_equal, expect_in
from vm import Machine

CHECKOUT = Path(__file__).resolve().parents[2]

API_PORT = 6443
WASM_NODE_PORT = 30080
LINUX_NODE_PORT = 30081
FORWARDED_PORTS = [API_PORT, WASM_NODE_PORT, LINUX_NODE_PORT]

WASM_GREETING = "Hello from a WebAssembly component"
LINUX_GREETING = "Hello from Linux"
REQUEST_TIMEOUT = 60


def main_pid(unit: str) -> str:
    """Returns a shell expression for the PID of a unit's main process."""
    return f"$(systemctl show --property MainPID --value {unit})"


class Cluster:
    def __init__(self, machine: Machine, work: Path, client: Path) -> None:
        self.machine = machine
        self.work = work
        self.client = client
        self.kubeconfig = work / "kubeconfig"

    def install_package(self) -> None:
        self.machine.run(f"dpkg --install coracle_*_{self.machine.arch}.deb")

    def start(self, unit: str, kubeconfig_flags: str = "") -> None:
        """Enables and starts a server's unit, and directs kubectl to that server."""
        self.machine.run(f"systemctl enable --now {unit}", timeout=600)
        self.kubeconfig.write_text(self.machine.run(f"coracle kubeconfig {kubeconfig_flags}"))
        eventually(lambda: self.kubectl("get", "serviceaccount", "default"))

    def kubectl(self, *arguments: str) -> str:
        command = [
            str(CHECKOUT / ".tools/bin/kubectl"),
            f"--kubeconfig={self.kubeconfig}",
            f"--cache-dir={self.work / 'kubectl-cache'}",
            f"--server=https://127.0.0.1:{self.machine.ports[API_PORT]}",
            "--tls-server-name=kubernetes",
            *arguments,
        ]
        try:
            # The empty environment has no proxy.
            result = subprocess.run(
                command, check=False, capture_output=True, text=True, timeout=REQUEST_TIMEOUT, env={}
            )
        except subprocess.TimeoutExpired as error:
            raise Failure(f"kubectl {' '.join(arguments)} timed out") from error

        expect(result.returncode == 0, f"kubectl {' '.join(arguments)}: {result.stderr.strip()}")
        return result.stdout.strip()

    def apply(self, manifest: str) -> None:
        """Applies a file, given relative to the directory `tests`."""
        self.kubectl("apply", "--server-side", "--validate=false", "--filename", str(CHECKOUT / "tests" / manifest))

    def field(self, pod: str, path: str) -> str:
        return self.kubectl("get", "pod", pod, f"--output=jsonpath={{{path}}}")

    def wait_for_field(self, pod: str, path: str, value: str) -> None:
        eventually(lambda: expect_equal(self.field(pod, path), value))

    def wait_until_ready(self, *pods: str) -> None:
        for pod in pods:
            self.wait_for_field(pod, '.status.conditions[?(@.type=="Ready")].status', "True")

    def exec(self, pod: str, command: str) -> str:
        return self.kubectl("exec", pod, "--", "sh", "-c", command)

    def container_id(self, pod: str) -> str:
        return self.field(pod, ".status.containerStatuses[0].containerID").rpartition("/")[2]

    def container_cgroup(self, pod: str) -> str:
        """Returns the cgroup directory of a Linux Pod's container, whose path is as monitoring agents expect it."""
        uid = self.field(pod, ".metadata.uid")
        return self.machine.run(f"ls -d /sys/fs/cgroup/coracle/*/kubepods-*/pod{uid}/{self.container_id(pod)}")

    def get_node_port(self, port: int) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", self.machine.ports[port], timeout=10)
        try:
            connection.request("GET", "/")
            return connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"failed to request node port {port}: {error!r}") from error
        finally:
            connection.close()

    def wait_for_node_ports(self) -> None:
        eventually(lambda: expect_in(WASM_GREETING, self.get_node_port(WASM_NODE_PORT)))
        eventually(lambda: expect_in(LINUX_GREETING, self.get_node_port(LINUX_NODE_PORT)))
