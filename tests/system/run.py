#!/usr/bin/env python3
"""Boots Debian under QEMU, installs the Debian package in DIST, and runs scenarios. Reports every failed check."""

import argparse
import hashlib
import io
import json
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

import device
import linux_target
import no_nat
import upgrade
from checks import Failure, Report
from cluster import CHECKOUT, FORWARDED_PORTS, Cluster
from vm import ARCHITECTURES, Machine, MachineLost

SCENARIOS: dict[str, Callable[[Cluster, Report], None]] = {
    "device": device.run,
    "linux-target": linux_target.run,
    "no-nat": no_nat.run,
    "upgrade": upgrade.run,
}
GUESTS = ["hello-http.wasm", "probe.wasm"]
APPLETS = ["cat", "dd", "grep", "head", "httpd", "mknod", "sh", "sleep", "timeout", "tr", "wget"]


def tar(files: dict[str, bytes], symlinks: dict[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))

        for name, target in symlinks.items():
            entry = tarfile.TarInfo(name)
            entry.type = tarfile.SYMTYPE
            entry.linkname = target
            archive.addfile(entry)
    return buffer.getvalue()


def busybox_image(busybox: Path, arch: str, version: str) -> bytes:
    """Returns an image in the format of `docker save`. Its file /version gives each version a layer of its own."""
    files = {"bin/busybox": busybox.read_bytes(), "version": version.encode(), "cache/entries": b"image\n"}
    layer = tar(files, {f"bin/{applet}": "busybox" for applet in APPLETS})
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    defaults = {"Env": ["PATH=/bin"], "Volumes": {"/cache": {}}}
    config = json.dumps({"os": "linux", "architecture": arch, "config": defaults, "rootfs": rootfs})
    manifest = json.dumps([{"Config": "config.json", "RepoTags": [f"busybox:{version}"], "Layers": ["layer.tar"]}])
    return tar({"manifest.json": manifest.encode(), "config.json": config.encode(), "layer.tar": layer}, {})


def collect_inputs(scenario: str, inputs: Path, package: Path, image: Path, arch: str) -> None:
    inputs.mkdir()
    shutil.copy(package, inputs)
    if scenario == "upgrade":
        (tarball,) = package.parent.glob(f"coracle-*-linux-{arch}.tar.gz")
        upgrade.write_releases(inputs, tarball)

    for guest in GUESTS:
        shutil.copy(CHECKOUT / "wasm-examples/target/guests" / guest, inputs)
    for version in ["v1", "v2"]:
        (inputs / f"busybox-{version}.tar").write_bytes(busybox_image(image / "busybox", arch, version))


def run_scenario(name: str, arch: str, package: Path, image: Path, client: Path) -> bool:
    """Returns whether all checks passed. Otherwise the guest's disk and console log are kept."""
    work = Path(tempfile.mkdtemp(prefix=f"coracle-{name}-{arch}-"))
    collect_inputs(name, work / "input", package, image, arch)
    machine = Machine(arch, image, work / "input", work, FORWARDED_PORTS)
    report = Report()
    report.log(f"scenario {name} on {arch}, in {work}")

    try:
        machine.boot()
        report.log(machine.run("uname -rm; systemctl --version | sed -n 1p").replace("\n", ", "))
        SCENARIOS[name](Cluster(machine, work, client), report)
    except Failure as error:
        report.fail("the rest of the scenario", error)
        if machine.qemu:
            print(machine.run("sync; journalctl --no-pager --lines 40 --unit 'coracle@*'"))
    except MachineLost as error:
        report.fail("the rest of the scenario", error)
    finally:
        machine.cut_power()

    if report.failed:
        report.log(f"{len(report.failed)} failed; {work} has console.log, and the journal is on the disk there")
    else:
        shutil.rmtree(work)
    return not report.failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("arch", choices=ARCHITECTURES)
    parser.add_argument("dist", type=Path, metavar="DIST", help="the directory that `make dist` has written")
    parser.add_argument("--client", type=Path, default="target/debug/coracle", help="a binary for this host")
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="default: all")
    options = parser.parse_args()

    packages = list(options.dist.glob(f"coracle_*_{options.arch}.deb"))
    if len(packages) != 1:
        parser.error(f"expected one package for {options.arch} in {options.dist}, found {len(packages)}")

    # Exiting through an exception also stops QEMU.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    image = CHECKOUT / ".tools/system" / options.arch
    subprocess.run([CHECKOUT / "tests/system/image.sh", options.arch, image], check=True)

    client = options.client.resolve()
    results = [run_scenario(name, options.arch, packages[0], image, client) for name in options.scenario or SCENARIOS]
    print("PASSED" if all(results) else "FAILED")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
