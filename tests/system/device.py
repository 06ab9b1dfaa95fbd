"""The scenario `device`: workloads under systemd and cgroup v2, across a reboot, a power cut and a power-off."""

import itertools
import json
import re
import threading

from checks import Failure, Report, eventually, expect, expect_equal, expect_in
from cluster import LINUX_GREETING, WASM_GREETING, Cluster, main_pid

PODS = ["web", "client", "stranger", "hello", "hooks"]
MIB = 1 << 20
WRITES_BEFORE_CUT = 10
SERVER_DIR = "/var/lib/coracle/server"
AGENT_DIR = "/var/lib/coracle/agent"

# systemd enables controllers for the transient unit, and then disables all that none of its units needs.
RECOMPUTE_CONTROLLERS = """
    systemd-run --quiet --wait --property CPUQuota=90% --property AllowedCPUs=0 --property IOWeight=50 true
    systemctl daemon-reload
"""


def run(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    cluster.install_package()
    # Shorter than the shutdown of the Pod `web`, so Coracle has to extend it.
    add_drop_in(cluster, "coracle@", "TimeoutStopSec=15")
    cluster.start("coracle@up")
    report.log("coracle@up has started")

    with report.check("systemd keeps the controllers enabled before any Pod uses them"):
        machine.run(RECOMPUTE_CONTROLLERS)
        enabled = machine.run("cat /sys/fs/cgroup/cgroup.subtree_control").split()
        expect_equal({"cpu", "cpuset", "io", "memory", "pids"} - set(enabled), set())

    deploy(cluster)
    report.log("the Pods are ready")
    with report.check("doctor finds every kernel feature"):
        checks = json.loads(machine.run("coracle doctor --output json"))["checks"]
        statuses = {check["check"]: check["status"] for check in checks}
        names = ["cgroups", "kernel-network", "containers", "confinement"]
        expect_equal([statuses.get(name) for name in names], ["ok"] * len(names))

    check_worker(cluster, report)
    check_limits(cluster, report)
    check_containers(cluster, report)
    check_oom(cluster, report)
    check_resize(cluster, report)
    check_network(cluster, report)
    check_pods_unaffected(cluster, report, "systemctl daemon-reload", RECOMPUTE_CONTROLLERS + "systemctl daemon-reexec")
    check_pods_unaffected(cluster, report, "systemctl reload coracle@up", await_reload("coracle@up"))
    check_reboot(cluster, report)
    check_power_cut(cluster, report)
    check_separate_roles(cluster, report)


def add_drop_in(cluster: Cluster, unit: str, setting: str) -> None:
    directory = f"/etc/systemd/system/{unit}.service.d"
    # An instance's drop-in would replace that of the template if they had the same name.
    file = f"{directory}/{setting.partition('=')[0]}.conf"
    cluster.machine.run(f"mkdir -p {directory}; printf '[Service]\\n{setting}\\n' >{file}")
    cluster.machine.run("systemctl daemon-reload")


def await_reload(unit: str) -> str:
    """Returns a command that reloads `unit`, and waits until its process has started again and is ready."""
    # `systemctl reload` may return as soon as it has sent the signal. An exec replaces the random bytes in auxv.
    return f"""
        pid={main_pid(unit)}
        before=$(cksum </proc/$pid/auxv)
        systemctl reload {unit}
        while [ "$(cksum </proc/$pid/auxv)" = "$before" ]; do sleep 1; done
        until [ "$(systemctl is-active {unit})" = active ]; do sleep 1; done
        [ "{main_pid(unit)}" = $pid ]
    """


def import_image(cluster: Cluster, file: str, name: str, flags: str = "") -> None:
    cluster.machine.run(f"coracle image import {file} --local --name {name} {flags}")


def deploy(cluster: Cluster, import_flags: str = "") -> None:
    import_image(cluster, "busybox-v1.tar", "busybox:v1", import_flags)
    import_image(cluster, "hello-http.wasm", "hello:v1", import_flags)
    cluster.apply("system/workloads.yaml")
    cluster.apply("install/pre-stop.yaml")
    cluster.wait_until_ready(*PODS)


def check_worker(cluster: Cluster, report: Report) -> None:
    with report.check("the Wasm worker has a seccomp filter, its own root and its own cgroup"):
        pid = cluster.machine.run("pgrep -of 'runtime [w]orker'")
        status = cluster.machine.run(f"cat /proc/{pid}/status")
        expect_in("Seccomp:\t2", status)
        expect_in("NoNewPrivs:\t1", status)
        cluster.machine.run(f"test -e /proc/{pid}/root/dev/null; test ! -e /proc/{pid}/root{SERVER_DIR}")
        expect_in(f"/coracle-worker-{pid}", cluster.machine.run(f"cat /proc/{pid}/cgroup"))


def read_cgroup(cluster: Cluster, pod: str, *files: str) -> list[str]:
    return cluster.machine.run(f"cd {cluster.container_cgroup(pod)}; cat {' '.join(files)}").splitlines()


def expect_web_limits(cluster: Cluster, millicores: int, mebibytes: int) -> None:
    """Checks the cgroups of the container and of the Pod."""
    limits = read_cgroup(cluster, "web", "cpu.max", "memory.max", "../cpu.max", "../memory.max")
    expect_equal(limits, [f"{millicores * 100} 100000", str(mebibytes * MIB)] * 2)


def check_limits(cluster: Cluster, report: Report) -> None:
    with report.check("limits are set on the container's and the Pod's cgroups"):
        expect_web_limits(cluster, 500, 64)

    with report.check("a container sees its own cgroup, read-only"):
        expect_equal(cluster.exec("web", "cat /sys/fs/cgroup/memory.max"), str(64 * MIB))
        expect_in("Read-only", cluster.exec("web", "(echo max >/sys/fs/cgroup/memory.max) 2>&1 || true"))

    with report.check("the CPU limit throttles"):
        # The container's and the Pod's limits are equal, so either can be the one that throttles.
        cluster.exec("web", "timeout 3 sh -c 'while :; do :; done' || true")
        counters = read_cgroup(cluster, "web", "cpu.stat", "../cpu.stat")
        expect(any(re.fullmatch(r"nr_throttled [1-9]\d*", line) for line in counters), f"not throttled: {counters}")

    with report.check("a container cannot open a device that it was not given"):
        read_disk = "mknod /dev/disk b $(tr : ' ' </sys/block/vda/dev) && head -c 1 /dev/disk"
        expect_in("not permitted", cluster.exec("web", f"({read_disk}) 2>&1 || true"))

    with report.check("the kubelet reports the usage of Linux and Wasm Pods"):
        eventually(lambda: expect_equal({"web", "hello"} - pods_with_memory_usage(cluster), set()))


def check_containers(cluster: Cluster, report: Report) -> None:
    with report.check("a container that is not privileged can open /dev/net/tun"):
        cluster.machine.run("modprobe tun")
        cluster.exec("web", "mknod /dev/tun c 10 200 && true <>/dev/tun")

    with report.check("an image's VOLUME has its files, and is writable despite a read-only root"):
        entries = cluster.exec("stranger", "echo added >>/cache/entries && cat /cache/entries")
        expect_equal(entries.split(), ["image", "added"])
        expect_in("Read-only", cluster.exec("stranger", "(echo added >>/version) 2>&1 || true"))

    with report.check("exec processes have the container's cgroup and a seccomp filter"):
        # The second one loads the cached filter.
        for _ in range(2):
            state = cluster.exec("client", "cat /proc/self/cgroup; grep Seccomp: /proc/self/status")
            expect_equal(state.split(), ["0::/", "Seccomp:", "2"])


def pods_with_memory_usage(cluster: Cluster) -> set[str]:
    summary = json.loads(cluster.kubectl("get", "--raw", "/api/v1/nodes/device/proxy/stats/summary"))
    return {pod["podRef"]["name"] for pod in summary["pods"] if "workingSetBytes" in pod.get("memory", {})}


def check_oom(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    memory_bytes = int(machine.run("awk '/^MemTotal/ { print $2 }' /proc/meminfo")) * 1024
    for pod, score in [("web", -997), ("client", 1000 - 1000 * 200 * MIB // memory_bytes), ("stranger", 1000)]:
        with report.check(f"oom_score_adj of {pod} and of its exec processes follows its QoS class"):
            expect_equal(
                cluster.exec(pod, "cat /proc/1/oom_score_adj /proc/self/oom_score_adj").split(), [str(score)] * 2
            )

    with report.check("oom_score_adj protects the node, the runtime and the shims"):
        pids = f"{main_pid('coracle@up')} $(pgrep -of 'runtime [s]erve')"
        scores = machine.run(f"for pid in {pids} $(pgrep -ox coracle-pod); do cat /proc/$pid/oom_score_adj; done")
        expect_equal(scores.split(), ["-999", "-500", "-998"])

    with report.check("memory.oom.group covers the container and not its shim"):
        groups = read_cgroup(cluster, "web", "memory.oom.group", "../memory.oom.group", "../../memory.oom.group")
        expect_equal(groups, ["1", "0", "0"])

    import_image(cluster, "probe.wasm", "probe:v1")
    cluster.apply("system/out-of-memory.yaml")
    for pod in ["linux-hog", "wasm-hog"]:
        with report.check(f"{pod} is OOMKilled"):
            cluster.wait_for_field(pod, ".status.phase", "Failed")
            state = json.loads(cluster.field(pod, ".status.containerStatuses[0].state.terminated"))
            expect_equal((state["reason"], state["exitCode"]), ("OOMKilled", 137))


def check_resize(cluster: Cluster, report: Report) -> None:
    def resize(pod: str, millicores: int, mebibytes: int) -> None:
        container = cluster.container_id(pod)
        limits = {"cpu": f"{millicores}m", "memory": f"{mebibytes}Mi"}
        patch = {"spec": {"containers": [{"name": "main", "resources": {"requests": limits, "limits": limits}}]}}
        cluster.kubectl("patch", "pod", pod, "--subresource=resize", f"--patch={json.dumps(patch)}")

        for name, quantity in limits.items():
            cluster.wait_for_field(pod, f".status.containerStatuses[0].resources.limits.{name}", quantity)
        expect_equal(cluster.container_id(pod), container)

    for direction, millicores, mebibytes in [("grows", 700, 128), ("shrinks", 400, 48)]:
        with report.check(f"a Linux container {direction} in place"):
            resize("web", millicores, mebibytes)
            expect_web_limits(cluster, millicores, mebibytes)

    with report.check("a Wasm container grows in place"):
        resize("hello", 200, 48)


def check_network(cluster: Cluster, report: Report) -> None:
    services = {"web": LINUX_GREETING, "hello": WASM_GREETING}

    def fetch(pod: str, service: str) -> str:
        """Returns the response or wget's error. Unlike `wget -T`, `timeout` works in every build of BusyBox."""
        return cluster.exec(pod, f"timeout 10 wget -qO- http://{service}.default.svc.cluster.local 2>&1 || echo failed")

    def expect_allowed(pod: str) -> None:
        for service, greeting in services.items():
            expect_in(greeting, fetch(pod, service))

    def expect_denied(pod: str) -> None:
        for service in services:
            response = fetch(pod, service)
            expect(response.endswith("failed") and "bad address" not in response, f"{service} responded: {response}")

    with report.check("node ports serve Wasm and Linux Pods"):
        cluster.wait_for_node_ports()

    with report.check("a Pod reaches Services by name"):
        eventually(lambda: expect_allowed("stranger"))

    with report.check("a NetworkPolicy admits only the selected Pod"):
        cluster.apply("system/network-policy.yaml")
        try:
            eventually(lambda: expect_denied("stranger"))
            expect_allowed("client")
        finally:
            cluster.kubectl("delete", "networkpolicy", "only-client")


def check_pods_unaffected(cluster: Cluster, report: Report, name: str, command: str) -> None:
    def state() -> list[str]:
        containers = cluster.kubectl("get", "pods", *PODS, "--output=jsonpath={..containerID} {..restartCount}")
        files = [
            f"{level}/{file}"
            for level in [".", "..", "../.."]
            for file in ["cpu.max", "cpu.weight", "memory.max", "pids.max"]
        ]
        processes = read_cgroup(cluster, "client", "cgroup.procs")
        # The order of a recursive descent is random, because kubectl iterates over Go maps.
        return [*sorted(containers.split()), *processes, *read_cgroup(cluster, "web", *files)]

    with report.check(f"{name} leaves the Pods and their cgroups alone"):
        # `client` runs sh and sleep. The watchdog of BusyBox's `timeout` outlives an earlier exec by up to a second.
        eventually(lambda: expect_equal(len(read_cgroup(cluster, "client", "cgroup.procs")), 2))
        before = state()
        cluster.machine.run(command)

        cluster.wait_for_node_ports()
        eventually(lambda: cluster.exec("web", "test ! -e /data/shutdown"))
        expect_equal(state(), before)
        cluster.machine.run("test ! -e /srv/hooks/stopped")


def volume_dir(cluster: Cluster) -> str:
    return cluster.machine.run("dirname $(find /var/lib/coracle -xdev -path '*/volumes/*' -name index.html)")


def expect_graceful_shutdown(record: str) -> None:
    """Checks the file /data/shutdown of workloads.yaml."""
    lines = record.split()
    expect_equal([line for line, _ in itertools.groupby(lines)], ["lingering", "preStop", "exited"])
    expect(lines.count("lingering") >= 2, f"`client` was killed before the end of its grace period: {lines}")


def expect_pods_to_return(cluster: Cluster, pods: list[str], containers_before: list[str]) -> None:
    # The statuses from before the boot also show the Pods as ready.
    eventually(lambda: expect_equal({cluster.container_id(pod) for pod in pods} & set(containers_before), set()))
    cluster.wait_until_ready(*pods)
    cluster.wait_for_node_ports()


def check_reboot(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    cluster.exec("web", "echo before-reboot >/data/unsynced; echo before-reboot >/sized/unsynced")
    containers = [cluster.container_id(pod) for pod in PODS]
    volume = volume_dir(cluster)
    machine.shut_down("reboot")

    with report.check("a reboot honours the preStop hooks and grace periods of Linux containers"):
        expect_graceful_shutdown(machine.read_offline(f"{volume}/shutdown"))
    with report.check("a reboot runs the preStop hook of a Wasm container"):
        expect_equal(machine.read_offline("/srv/hooks/stopped"), "\n")

    machine.boot()
    with report.check("the Pods return after a reboot, with their data and their resized limits"):
        expect_pods_to_return(cluster, PODS, containers)
        expect_equal(cluster.exec("web", "cat /data/unsynced /sized/unsynced").split(), ["before-reboot"] * 2)
        expect_web_limits(cluster, 400, 48)

    with report.check("init containers run again after a reboot"):
        boot_id = machine.run("cat /proc/sys/kernel/random/boot_id")
        expect_equal(cluster.exec("stranger", "cat /memory/boot-id"), boot_id)

    with report.check("the unit stopped cleanly, and systemd unmounted every file system"):
        journal = machine.run("journalctl --boot -1 --no-pager --output cat _PID=1")
        problems = ["Failed unmounting", "coracle@up.service: Failed", "timed out"]
        expect_equal([line for line in journal.splitlines() if any(problem in line for problem in problems)], [])


def check_power_cut(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    acknowledged: list[str] = []

    def write_until_failure() -> None:
        for number in itertools.count():
            try:
                acknowledged.append(cluster.kubectl("create", "configmap", f"write-{number}", "--output=name"))
            except Failure:
                return

    writer = threading.Thread(target=write_until_failure, daemon=True)
    writer.start()
    eventually(lambda: expect(len(acknowledged) >= WRITES_BEFORE_CUT, f"only {len(acknowledged)} writes succeeded"))

    # The files of this image and Pod are younger than the kernel's writeback delay.
    import_image(cluster, "busybox-v2.tar", "busybox:v2")
    cluster.kubectl("run", "late", "--image=busybox:v2", "--image-pull-policy=Never", "--", "sleep", "100000")
    cluster.wait_until_ready("late")
    pods = [*PODS, "late"]
    containers = [cluster.container_id(pod) for pod in pods]
    cluster.exec("web", "for dir in /data /sized; do echo before-cut | dd of=$dir/synced conv=fsync || exit; done")
    was_writing = writer.is_alive()
    machine.cut_power()
    writer.join()

    machine.boot()
    with report.check(f"all {len(acknowledged)} acknowledged writes survive a power cut"):
        expect(was_writing, "a write failed before the power cut")
        stored = eventually(lambda: cluster.kubectl("get", "configmaps", "--output=name")).split()
        expect_equal(set(acknowledged) - set(stored), set())

    with report.check("the Pods return after a power cut, with their images and synced data"):
        expect_pods_to_return(cluster, pods, containers)
        expect_equal(cluster.exec("web", "cat /data/synced /sized/synced").split(), ["before-cut"] * 2)
        expect_equal(cluster.exec("late", "cat /version"), "v2")


def check_separate_roles(cluster: Cluster, report: Report) -> None:
    """Replaces the cluster with one of coracle@server and coracle@agent, whose Pods outlive their unit."""
    machine = cluster.machine
    with report.check("stopping coracle@up leaves no cgroup with processes"):
        machine.run("systemctl disable --now coracle@up")
        expect_equal(machine.run("find /sys/fs/cgroup -path '*coracle*' -name cgroup.procs -exec cat {} +"), "")

    machine.run("coracle uninstall --yes --delete-data --data-dir /var/lib/coracle/data; rm -r /srv/hooks")
    add_drop_in(cluster, "coracle@server", f"Environment=CORACLE_DATA_DIR={SERVER_DIR}")
    add_drop_in(cluster, "coracle@agent", f"Environment=CORACLE_DATA_DIR={AGENT_DIR}")
    machine.run("echo 'listen: 10.0.2.15:6443' >>/etc/coracle/config.yaml")
    cluster.start("coracle@server", f"--data-dir {SERVER_DIR}")
    machine.run(f"""
        coracle token create --role agent --data-dir {SERVER_DIR} >/etc/coracle/token
        printf 'join: https://10.0.2.15:6443\\ntoken-file: /etc/coracle/token\\n' >>/etc/coracle/config.yaml
        systemctl enable --now coracle@agent
    """)
    deploy(cluster, f"--data-dir {AGENT_DIR}")

    check_pods_unaffected(cluster, report, "systemctl restart coracle@agent", "systemctl restart coracle@agent")
    while_stopped = f"systemctl stop coracle@agent {RECOMPUTE_CONTROLLERS} systemctl start coracle@agent"
    check_pods_unaffected(cluster, report, "systemctl daemon-reload while coracle@agent is stopped", while_stopped)

    volume = volume_dir(cluster)
    machine.shut_down("poweroff")
    with report.check("a power-off honours the preStop hooks and grace periods of an agent's Pods"):
        expect_graceful_shutdown(machine.read_offline(f"{volume}/shutdown"))
        expect_equal(machine.read_offline("/srv/hooks/stopped"), "\n")
