//! `--ingress-node-selector`: only the selected nodes serve Ingresses and hold their keys.

use std::net::TcpStream;

use super::lab::Lab;

const LABEL: &str = "node-role.kubernetes.io/ingress";

#[test]
fn only_selected_nodes_serve_ingresses_and_read_their_keys() {
    let Some(lab) = Lab::up(2, &[&format!("--ingress-node-selector={LABEL}=true")]) else { return };
    lab.kubectl(&["create", "ingress", "web", "--rule=web.test/*=web:80"]);

    // The label moves, so each node is seen both to start and to stop.
    for (selected, other) in [(1, 0), (0, 1)] {
        let name = |node: usize| format!("n{}", node + 1);
        lab.kubectl(&["label", "node", &name(other), &format!("{LABEL}-")]);
        lab.kubectl(&["label", "node", &name(selected), &format!("{LABEL}=true")]);

        let expected = lab.node(selected).ipv4.to_string();
        lab.poll(|| {
            let listed = lab.field("ingress/web", ".status.loadBalancer.ingress[*].ip");
            let listens = [selected, other]
                .map(|node| lab.client.enter(|| TcpStream::connect((lab.node(node).ipv4, 80))).is_ok());
            if listed == expected && listens == [true, false] { Ok(()) } else { Err(format!("{listed}: {listens:?}")) }
        });

        let may_read = |node: usize| {
            let user = format!("--as=system:node:{}", name(node));
            let list = [
                "get",
                "secrets",
                "-n",
                "coracle-system",
                &user,
                "--as-group=system:nodes",
                "--as-group=system:authenticated",
            ];
            lab.try_kubectl_with(&list, "").status.success()
        };
        assert_eq!([selected, other].map(may_read), [true, false]);
    }
}
