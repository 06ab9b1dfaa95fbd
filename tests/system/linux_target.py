"""The scenario `linux-target`: the host's client builds images for the guest's architecture, and deploys them."""

import hashlib
import json
import os
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from checks import Report, eventually, expect, expect_equal
from cluster import API_PORT, CHECKOUT, LINUX_NODE_PORT, Cluster
from vm import ARCHITECTURES

# The version in the Debian release of image.sh.
PYTHON_VERSION = "3.11"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
ROLLOUT_TIMEOUT = 900

GO_PROJECT = {
    "go.mod": "module go-app\n\ngo 1.22\n",
    "main.go": """package main

import (
	"io"
	"net/http"
	"os"
	"runtime"
)

func main() {
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, runtime.GOARCH) })
	panic(http.ListenAndServe(":"+os.Getenv("PORT"), nil))
}
""",
}
PYTHON_PROJECT = {
    ".python-version": PYTHON_VERSION,
    "requirements.txt": "flask\n",
    "app.py": """import flask
from markupsafe import _speedups

app = flask.Flask(__name__)


@app.get("/")
def native_module():
    return _speedups.__file__.rpartition("/")[2]
""",
}


class MirrorHandler(SimpleHTTPRequestHandler):
    """Serves a directory that has the paths of the OCI distribution API."""

    def guess_type(self, path: object) -> str:
        return MANIFEST if "/manifests/" in self.path else "application/octet-stream"

    def log_message(self, *_arguments: object) -> None:
        pass


def run(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    cluster.install_package()
    cluster.start("coracle@up")
    direct_kubeconfig_to_forwarded_port(cluster)

    cpu = ARCHITECTURES[machine.arch][0]
    extension = f"_speedups.cpython-{PYTHON_VERSION.replace('.', '')}-{cpu}-linux-gnu.so"
    with serve_python_image(cluster) as registries:
        with report.check(f"a Go app is compiled for {machine.arch}"):
            check_project(cluster, registries, "go-app", GO_PROJECT, machine.arch)
        with report.check(f"a Python app gets the wheels for {machine.arch}"):
            check_project(cluster, registries, "python-app", PYTHON_PROJECT, extension)


def direct_kubeconfig_to_forwarded_port(cluster: Cluster) -> None:
    server = f"https://127.0.0.1:{cluster.machine.ports[API_PORT]}"
    replacement = rf"\1server: {server}\n\1tls-server-name: kubernetes"
    cluster.kubeconfig.write_text(re.sub(r"( +)server: \S+", replacement, cluster.kubeconfig.read_text()))


@contextmanager
def serve_python_image(cluster: Cluster) -> Iterator[Path]:
    """Yields a registries.yaml whose mirror of Docker Hub has the image."""
    root = cluster.work / "mirror"
    repository = root / "v2/library/python"

    def add(directory: str, media_type: str, content: bytes) -> dict[str, object]:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        (repository / directory).mkdir(parents=True, exist_ok=True)
        (repository / directory / digest).write_bytes(content)
        return {"mediaType": media_type, "digest": digest, "size": len(content)}

    layer = add("blobs", "application/vnd.oci.image.layer.v1.tar", (cluster.machine.image / "python.tar").read_bytes())
    rootfs = {"type": "layers", "diff_ids": [layer["digest"]]}
    config = json.dumps({"os": "linux", "architecture": cluster.machine.arch, "config": {}, "rootfs": rootfs})
    descriptor = add("blobs", "application/vnd.oci.image.config.v1+json", config.encode())
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "config": descriptor, "layers": [layer]})
    add("manifests", MANIFEST, manifest.encode())
    (repository / "manifests" / f"{PYTHON_VERSION}-slim").write_text(manifest)

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(MirrorHandler, directory=str(root))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        registries = cluster.work / "registries.yaml"
        endpoint = f"http://127.0.0.1:{server.server_port}"
        registries.write_text(json.dumps({"mirrors": {"docker.io": {"endpoint": [endpoint]}}}))
        try:
            yield registries
        finally:
            server.shutdown()


def check_project(cluster: Cluster, registries: Path, name: str, files: dict[str, str], response: str) -> None:
    project = cluster.work / name
    project.mkdir()
    for file, text in files.items():
        (project / file).write_text(text)

    env = os.environ | {
        "PATH": f"{CHECKOUT / '.tools/go/bin'}:{os.environ['PATH']}",
        "KUBECONFIG": str(cluster.kubeconfig),
        "CORACLE_CACHE_DIR": str(cluster.work / "cache"),
        "CORACLE_PRIVATE_REGISTRY": str(registries),
        "CORACLE_DISABLE_DEFAULT_REGISTRY_ENDPOINT": "true",
    }

    def coracle(*arguments: str) -> None:
        command = [str(cluster.client), *arguments]
        result = subprocess.run(command, check=False, capture_output=True, text=True, cwd=project, env=env)
        expect(result.returncode == 0, f"coracle {' '.join(arguments)}: {result.stderr.strip()}")

    coracle("init", "--target", "linux")
    try:
        coracle("deploy", f"--node-port={LINUX_NODE_PORT}", f"--timeout={ROLLOUT_TIMEOUT}")
        eventually(lambda: expect_equal(cluster.get_node_port(LINUX_NODE_PORT), response))
    finally:
        cluster.kubectl("delete", "service", name, "--ignore-not-found")
