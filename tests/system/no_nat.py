"""The scenario `no-nat`: a kernel with nftables but without NAT, like that of NVIDIA's Jetson boards."""

import re

from checks import Report, eventually, expect_equal, expect_in
from cluster import WASM_GREETING, WASM_NODE_PORT, Cluster

MISSING_OPTIONS = {"CONFIG_NF_NAT", "CONFIG_NFT_NAT", "CONFIG_NFT_MASQ"}


def run(cluster: Cluster, report: Report) -> None:
    machine = cluster.machine
    machine.run("rm /lib/modules/*/kernel/net/netfilter/{nf_nat,nft_nat,nft_chain_nat,nft_masq,nft_redir}.ko*")
    machine.run("nft add table inet test; nft delete table inet test")
    cluster.install_package()

    def check_doctor(moment: str) -> None:
        with report.check(f"doctor names the missing kernel options {moment}"):
            expect_equal(set(re.findall(r"CONFIG_\w+", machine.run("coracle doctor"))), MISSING_OPTIONS)

    check_doctor("before the first start")
    with report.check("the kernel datapath is rejected"):
        output = machine.run("! coracle up --datapath kernel --data-dir /srv/rejected")
        expect_in("CONFIG_NFT_NAT", output)

    # In the userspace datapath, the API and the node ports are on the guest's loopback interface, so the clients run there.
    machine.run("systemctl enable --now coracle@up", timeout=600)
    with report.check("coracle up serves a Wasm Pod"):
        machine.run(f"coracle run hello-http.wasm --detach --node-port {WASM_NODE_PORT}")
        request = f"busybox wget -qO- http://127.0.0.1:{WASM_NODE_PORT}/"
        eventually(lambda: expect_in(WASM_GREETING, machine.run(request)))
    check_doctor("while the cluster runs")
