"""The scenario `upgrade`: `coracle upgrade` with the real tarball, and a power cut at each of its steps."""

import hashlib
import shutil
import subprocess
from pathlib import Path

from checks import Report, eventually, expect_equal, expect_in
from cluster import CHECKOUT, WASM_GREETING, WASM_NODE_PORT, Cluster, main_pid

SLOTS = "/var/lib/coracle/data/upgrade"

# The command of each step succeeds once the upgrade to the package with the checksum $sha256 has reached it.
STEPS = {
    "download": f"test -s {SLOTS}/$sha256/package",
    "unpacking": f"test -s {SLOTS}/$sha256/coracle.partial",
    "trial": f"""grep -q '"starts":1' {SLOTS}/state.json""",
    "switch": f"""grep -q '"current":{{"sha256":"'$sha256 {SLOTS}/state.json""",
}
# Covers the start of the old binary, the download and the trial.
UPGRADE_TIMEOUT = 900
# Changing this byte of a gzip file changes its checksum but not its content.
GZIP_MTIME_OFFSET = 4


def write_releases(inputs: Path, tarball: Path) -> None:
    """Writes a signed release for each step, and the key `release.pub`."""
    key = inputs / "release.key"
    subprocess.run(["openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out", key], check=True)
    subprocess.run(["openssl", "pkey", "-in", key, "-pubout", "-out", inputs / "release.pub"], check=True)

    content = bytearray(tarball.read_bytes())
    for number, step in enumerate(STEPS):
        release = inputs / step
        release.mkdir()
        content[GZIP_MTIME_OFFSET] = number
        (release / tarball.name).write_bytes(content)
        shutil.copy(CHECKOUT / "packaging/install.sh", release)
        subprocess.run([CHECKOUT / "packaging/checksums.sh", release, key], check=True, stdout=subprocess.DEVNULL)


def run(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    cluster.install_package()
    machine.run("echo 'upgrade-key-file: /srv/input/release.pub' >>/etc/coracle/config.yaml; sync")
    cluster.start("coracle@up")
    machine.run(f"coracle run hello-http.wasm --detach --node-port {WASM_NODE_PORT}; sync")

    installed: list[str] = []
    for step, has_begun in STEPS.items():
        (tarball,) = (cluster.work / "input" / step).glob("*.tar.gz")
        sha256 = hashlib.sha256(tarball.read_bytes()).hexdigest()
        installed.append(sha256)
        cluster.kubectl("create", "configmap", step)
        # One command, because the download may end before a second one has started.
        request = f"coracle upgrade --detach --snapshot-dir /srv {step}/{tarball.name}"
        machine.run(f"sha256={sha256}; {request}; until {has_begun}; do sleep 0.05; done", timeout=UPGRADE_TIMEOUT)
        machine.cut_power()

        machine.boot()
        with report.check(f"the upgrade completes after a power cut during the {step}"):
            expect_upgrade(cluster, sha256)
            # The previous binary stays, and nothing of the download does.
            kept = [f"{slot}/{name}" for slot in installed[-2:] for name in ("coracle", "reports-starts")]
            expect_equal(sorted(machine.run(f"cd {SLOTS}; ls */*").split()), sorted(kept))
            cluster.kubectl("get", "configmap", step)
            eventually(lambda: expect_in(WASM_GREETING, cluster.get_node_port(WASM_NODE_PORT)))

        with report.check("the new binary got all listeners, however slowly it started"):
            expect_equal(
                machine.run("journalctl --boot --unit coracle@up --output cat | sed -n '/already in use/p'"), ""
            )


def expect_upgrade(cluster: Cluster, sha256: str) -> None:
    machine = cluster.machine
    machine.run(f"sha256={sha256}; until {STEPS['switch']}; do sleep 2; done", timeout=UPGRADE_TIMEOUT)
    eventually(lambda: expect_in(": Complete", machine.run("coracle upgrade --status")))
    expect_equal(machine.run(f"readlink /proc/{main_pid('coracle@up')}/exe"), f"{SLOTS}/{sha256}/coracle")
