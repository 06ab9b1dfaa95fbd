"""A QEMU virtual machine that boots the system of image.sh and runs commands in it."""

import base64
import os
import platform
import socket
import subprocess
from pathlib import Path

from checks import Failure

BOOT_TIMEOUT = 600
COMMAND_TIMEOUT = 300
SHUTDOWN_TIMEOUT = 300
# The time beyond a command's timeout after which the guest counts as hung.
RESPONSE_MARGIN = 60

# The CPU's name in QEMU, the board, the emulated CPU model and the console. A Raspberry Pi 4 has a Cortex-A72.
ARCHITECTURES = {
    "amd64": ("x86_64", "q35", "Westmere", "ttyS0"),
    "arm64": ("aarch64", "virt,gic-version=max", "cortex-a72", "ttyAMA0"),
}
# Page table isolation flushes the emulated TLB at every syscall.
KERNEL_PARAMETERS = "panic=-1 quiet mitigations=off cryptomgr.notests systemd.show_status=true"


class MachineLost(Exception):
    """The guest has crashed or hangs, so no further check can run."""


def free_ports(count: int) -> list[int]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


def has_kvm(cpu: str) -> bool:
    if platform.machine() != cpu or not os.access("/dev/kvm", os.R_OK | os.W_OK):
        return False
    # PVM provides /dev/kvm without hardware virtualisation, and cannot boot a distribution's kernel.
    return cpu != "x86_64" or not {"vmx", "svm"}.isdisjoint(Path("/proc/cpuinfo").read_text().split())


class Machine:
    """A guest whose disk persists across boots. It cannot open connections to the host or beyond."""

    def __init__(self, arch: str, image: Path, inputs: Path, work: Path, guest_ports: list[int]) -> None:
        """Copies the disk of `image` to `work`. The guest sees the directory `inputs` at /srv/input."""
        self.arch = arch
        self.image = image
        self.disk = work / "disk"
        self.input_disk = work / "input-disk"
        self.console = work / "console.log"
        # Maps ports of the guest to ports of the host's loopback interface.
        self.ports = dict(zip(guest_ports, free_ports(len(guest_ports)), strict=True))
        self.qemu: subprocess.Popen[bytes] | None = None

        subprocess.run(["cp", "--sparse=always", image / "disk", self.disk], check=True)
        mke2fs: list[str | Path] = ["/sbin/mke2fs", "-q", "-t", "ext4", "-d", inputs]
        subprocess.run([*mke2fs, self.input_disk, "2G"], check=True, stdout=subprocess.DEVNULL)

    def boot(self) -> None:
        """Returns when the guest accepts commands."""
        self.shell, guest_end = socket.socketpair()
        self.responses = self.shell.makefile("rb")
        with guest_end, self.console.open("ab") as console:
            self.qemu = subprocess.Popen(
                self._command_line(guest_end.fileno()),
                pass_fds=[guest_end.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        self._read_line(BOOT_TIMEOUT, "the boot")

    def run(self, command: str, timeout: int = COMMAND_TIMEOUT) -> str:
        """Runs a Bash command as root, and returns its stdout and stderr."""
        self._send(command, timeout)
        status, _, encoded = self._read_line(timeout + RESPONSE_MARGIN, f"`{command}`").partition(b" ")
        output = base64.b64decode(encoded).decode(errors="replace").strip()
        if status != b"0":
            raise Failure(f"`{command}` exited with status {status.decode()}: {output}")
        return output

    def shut_down(self, verb: str) -> None:
        """Runs `systemctl VERB`, and waits for QEMU to exit, which it also does on a reboot."""
        assert self.qemu
        # The shell may be stopped before it responds.
        self._send(f"systemctl {verb}", COMMAND_TIMEOUT)
        try:
            self.qemu.wait(SHUTDOWN_TIMEOUT)
        except subprocess.TimeoutExpired as error:
            raise MachineLost(f"the guest still runs {SHUTDOWN_TIMEOUT} s after `systemctl {verb}`") from error
        self.cut_power()

    def cut_power(self) -> None:
        """Kills QEMU. The guest loses everything that it has not submitted to its disk."""
        if self.qemu:
            self.qemu.kill()
            self.qemu.wait()
            self.responses.close()
            self.shell.close()
            self.qemu = None

    def read_offline(self, path: str) -> str:
        """Reads a file of a guest that has shut down. A missing file is empty."""
        debugfs: list[str | Path] = ["/sbin/debugfs", "-R", f"cat {path}", self.disk]
        return subprocess.run(debugfs, check=True, capture_output=True, text=True).stdout

    def _send(self, command: str, timeout: int) -> None:
        try:
            self.shell.sendall(b"%d %s\n" % (timeout, base64.b64encode(command.encode())))
        except OSError as error:
            raise MachineLost(f"failed to send `{command}`: {error}") from error

    def _read_line(self, timeout: int, subject: str) -> bytes:
        self.shell.settimeout(timeout)
        try:
            line = self.responses.readline()
        except OSError as error:
            raise MachineLost(f"no response to {subject}: {error}") from error
        if not line:
            raise MachineLost(f"QEMU exited during {subject}")
        return line

    def _command_line(self, shell_fd: int) -> list[str]:
        cpu, board, model, console = ARCHITECTURES[self.arch]
        accelerator, model = ("kvm", "host") if has_kvm(cpu) else ("tcg", model)
        forwards = "".join(f",hostfwd=tcp:127.0.0.1:{host}-:{guest}" for guest, host in self.ports.items())
        options = [
            ("-machine", board),
            ("-accel", accelerator),
            ("-cpu", model),
            ("-smp", "1"),
            ("-m", "2G"),
            ("-display", "none"),
            ("-serial", "stdio"),
            ("-kernel", str(self.image / "kernel")),
            ("-initrd", str(self.image / "initrd")),
            ("-append", f"console={console} {KERNEL_PARAMETERS}"),
            # The host's page cache survives the death of QEMU, so flushing it would only cost time.
            ("-drive", f"if=virtio,format=raw,cache=unsafe,file={self.disk}"),
            ("-drive", f"if=virtio,format=raw,readonly=on,file={self.input_disk}"),
            ("-netdev", f"user,id=ethernet,restrict=on,ipv6=off{forwards}"),
            ("-device", "virtio-net-pci,netdev=ethernet,romfile="),
            ("-device", "virtio-rng-pci"),
            ("-device", "virtio-serial-pci"),
            ("-chardev", f"socket,id=shell,fd={shell_fd}"),
            ("-device", "virtserialport,chardev=shell,name=shell"),
        ]
        return [f"qemu-system-{cpu}", "-nodefaults", "-no-reboot", *(word for option in options for word in option)]
