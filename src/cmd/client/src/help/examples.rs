//! The examples of every command. The tests parse each one.

/// A purpose and a shell command line. Each must fit 80 columns, so that wrapping never breaks a line that is copied.
pub type Example = (&'static str, &'static str);

/// The examples by command path. The first one of a subcommand also appears in its group's help.
#[rustfmt::skip]
pub const EXAMPLES: &[(&str, &[Example])] = &[
    ("", &[
        ("Create a project, then deploy it on a local cluster", "coracle new hello && coracle run hello"),
        ("Run a single-node cluster in the foreground", "coracle up"),
        ("Show the options and examples of a command", "coracle help token create"),
    ]),
    ("new", &[
        ("Create an HTTP component in Rust", "coracle new hello"),
        ("Create one in JavaScript", "coracle new hello --template javascript"),
    ]),
    ("init", &[
        ("Describe the project in this directory", "coracle init"),
        ("Run it as a Linux container, even if it could run as Wasm", "coracle init --target linux"),
    ]),
    ("deploy", &[
        ("Deploy the current project as its coracle.toml describes it", "coracle deploy"),
        ("Deploy one of its environments", "coracle deploy --environment staging"),
        ("Publish it for the sites that follow its tag canary", "coracle deploy --channel canary"),
        ("Write its manifests for GitOps", "coracle deploy --dry-run > shop.yaml"),
    ]),
    ("run", &[
        ("Deploy the project in this directory, and redeploy it on every edit", "coracle run --watch"),
        ("Deploy three replicas of a component, and exit once they are ready",
         "coracle run app.wasm --name shop --replicas 3 --detach"),
        ("Serve a static site", "coracle run dist"),
        ("Run a command as a Job, with arguments", "coracle run fortune.wasm -- 3"),
        ("Keep a SQLite database on a volume", "coracle run --volume todo:/data"),
        ("Write the manifests instead of deploying them", "coracle run hello --dry-run > hello.yaml"),
    ]),
    ("list", &[
        ("List the apps of the current namespace, with their URLs", "coracle list"),
    ]),
    ("status", &[
        ("Show an app's URLs, Pods and warnings", "coracle status shop"),
        ("Print the status of the current directory's app as JSON", "coracle status -o json"),
    ]),
    ("logs", &[
        ("Follow the logs of all replicas", "coracle logs shop --follow"),
        ("Print the last ten minutes of the current directory's app", "coracle logs --since 10m"),
    ]),
    ("scale", &[
        ("Run three replicas", "coracle scale shop 3"),
    ]),
    ("restart", &[
        ("Replace the Pods without downtime", "coracle restart shop"),
    ]),
    ("history", &[
        ("List the revisions", "coracle history shop"),
    ]),
    ("rollback", &[
        ("Return to the previous revision", "coracle rollback shop"),
        ("Return to revision 3", "coracle rollback shop --to 3"),
    ]),
    ("task", &[
        ("Create a user of the current directory's Django app", "coracle task -- python manage.py createsuperuser"),
        ("Pass a file to a script of an app", "coracle task shop -- python seed.py < products.csv"),
    ]),
    ("delete", &[
        ("Delete an app and keep its volumes", "coracle delete shop"),
    ]),
    ("down", &[
        ("Stop the local cluster and keep its state", "coracle down"),
    ]),
    ("dashboard", &[
        ("Open the dashboard in a browser", "coracle dashboard"),
        ("Serve it on a fixed port, for use through an SSH tunnel", "coracle dashboard --port 8001 --no-browser"),
    ]),
    ("local-ca", &[
        ("Save the certificate, to add it to a browser or a system's trust store", "coracle local-ca -o coracle-ca.crt"),
    ]),
    ("up", &[
        ("Start a cluster with its state in ./coracle-data", "coracle up"),
        ("Also make it the current context of kubectl", "coracle up --merge-kubeconfig"),
        ("Join as a server and node, with a token from `coracle member add HOSTNAME`",
         "coracle up --join https://10.0.0.1:6443 --token-file token"),
    ]),
    ("server", &[
        ("Create a cluster that other hosts can join", "coracle server --listen 10.0.0.1:6443"),
        ("Join it as another server, with a token from `coracle member add HOSTNAME`",
         "coracle server --join https://10.0.0.1:6443 --token-file token"),
    ]),
    ("agent", &[
        ("Join with a token from `coracle token create --role agent`",
         "coracle agent --join https://10.0.0.1:6443 --token-file token"),
        ("Join with the output of `coracle node credentials`", "coracle agent --credentials edge-1"),
    ]),
    ("doctor", &[
        ("Check this host and its cluster", "coracle doctor"),
        ("Check a host that is to run an agent, and fail on warnings too", "coracle doctor --role agent --strict"),
    ]),
    ("config show", &[
        ("Print the options that `coracle up` would use", "coracle config show"),
        ("Print them as JSON", "coracle config show -o json"),
    ]),
    ("config show server", &[
        ("Show how a flag combines with the configuration file", "coracle config show server --listen 10.0.0.2:6443"),
    ]),
    ("config show agent", &[
        ("Check a configuration file before installing it", "coracle config show agent --config agent.yaml"),
    ]),
    ("config show up", &[
        ("Turn flags into a configuration file", "coracle config show up --max-pods 500 > config.yaml"),
    ]),
    ("node credentials", &[
        ("On a server, write the credentials of node edge-1 to a directory",
         "coracle node credentials edge-1 --output edge-1"),
    ]),
    ("migrate check", &[
        ("Check the k3s cluster on this host", "coracle migrate check"),
        ("Check a repository of manifests", "coracle migrate check clusters/home --k3s-config config.yaml"),
    ]),
    ("network migrate", &[
        ("Move a stopped cluster to the kernel datapath",
         "coracle network migrate --data-dir /var/lib/coracle/data"),
    ]),
    ("network reset", &[
        ("Clean up the host's network after stopping the agent", "coracle network reset"),
    ]),
    ("member add", &[
        ("Save a join token for a new server named s2", "coracle member add s2 > s2.token"),
    ]),
    ("member list", &[
        ("Show the leader, the voters and the learners", "coracle member list"),
    ]),
    ("member remove", &[
        ("Remove the server with ID 3", "coracle member remove 3"),
    ]),
    ("member promote", &[
        ("Promote learner 4 although that makes the number of voters even", "coracle member promote 4 --force"),
    ]),
    ("member reset", &[
        ("On the stopped survivor, remove all other members", "coracle member reset --data-dir /var/lib/coracle/data"),
    ]),
    ("member transfer-leader", &[
        ("Make server 2 the leader", "coracle member transfer-leader 2"),
    ]),
    ("secret set", &[
        ("Type a secret of the current directory's app at a prompt", "coracle secret set TOKEN"),
        ("Read one from a file", "cat key.pem | coracle secret set KEY --app shop"),
        ("Set several with one restart", "coracle secret set --env-file .env"),
        ("Set one for some sites of this hub", "coracle secret set TOKEN --app shop --sites region=north"),
    ]),
    ("secret list", &[("List the secrets of the app shop", "coracle secret list --app shop")]),
    ("secret delete", &[("Delete a secret", "coracle secret delete TOKEN")]),
    ("files list", &[("List the files that the app shop has written outside its volumes", "coracle files list shop")]),
    ("files keep", &[("Move the files of the current directory's app into a volume", "coracle files keep")]),
    ("files drop", &[("Delete the files that one Pod has left", "coracle files drop shop --pod shop-5d8f7c9b4-x2k7q")]),
    ("kv list", &[("List the keys of a store", "coracle kv list --namespace shop --store carts")]),
    ("kv get", &[("Save a value of the default store", "coracle kv get logo > logo.png")]),
    ("kv set", &[("Reset a counter", "coracle kv set visits 0")]),
    ("kv delete", &[("Delete a key", "coracle kv delete visits")]),
    ("kv clear", &[("Empty the store of the Spin application shop", "coracle kv clear --store shop/default")]),
    ("kv export", &[("Export the default store", "coracle kv export entries.db")]),
    ("kv import", &[("Import it into another namespace", "coracle kv import entries.db --namespace staging")]),
    ("kv restore", &[("Restore a store from the newest snapshot", "coracle kv restore --store carts")]),
    ("sql", &[
        ("Open a prompt on the default database of the app notes", "coracle sql notes"),
        ("List the tables of another of its databases", "coracle sql notes --database archive .tables"),
        ("Run a script, and print the results as JSON", "cat report.sql | coracle sql notes --output json"),
    ]),
    ("sql list", &[("List the databases of a namespace", "coracle sql list --namespace shop")]),
    ("sql export", &[("Export an app's default database", "coracle sql export notes notes.db")]),
    ("sql import", &[("Import it into another namespace", "coracle sql import notes notes.db --namespace staging")]),
    ("sql restore", &[
        ("Restore an app's database from the newest snapshot", "coracle sql restore notes"),
        ("Restore it from another one", "coracle sql restore notes /mnt/backup/cluster.snapshot"),
    ]),
    ("migrations list", &[("List the applied and pending migrations of an app", "coracle migrations list notes")]),
    ("migrations restore", &[("Undo its last migrations, and the writes since", "coracle migrations restore notes")]),
    ("publish", &[
        ("Send a message to the topic room of the app chat", "coracle publish chat --topic room --message hello"),
        ("Send a file's JSON to the current directory's app", "cat reading.json | coracle publish --topic readings"),
    ]),
    ("dead-letters list", &[
        ("List the failed messages of an app", "coracle dead-letters list sensors"),
    ]),
    ("dead-letters show", &[
        ("Save the payload of one", "coracle dead-letters show sensors 0641f0c2a9b3c5e1d2f3a --payload > data"),
    ]),
    ("dead-letters retry", &[
        ("Deliver all of them, after fixing the handler", "coracle dead-letters retry sensors"),
    ]),
    ("dead-letters purge", &[
        ("Discard one", "coracle dead-letters purge sensors 0641f0c2a9b3c5e1d2f3a"),
    ]),
    ("sql delete", &[("Delete a database without confirmation", "coracle sql delete notes --database archive --yes")]),
    ("snapshot save", &[
        ("Save to the snapshot directory of the server on this host", "coracle snapshot save"),
        ("Save to a file", "coracle snapshot save /mnt/backup/cluster.snapshot"),
        ("Save to S3, with the local volumes", "coracle snapshot save --volumes s3://bucket/site"),
    ]),
    ("snapshot list", &[
        ("List the snapshots in a directory, and verify their checksums", "coracle snapshot list --verify /mnt/backup"),
    ]),
    ("snapshot restore", &[
        ("Restore on a stopped server", "coracle snapshot restore /mnt/backup/cluster.snapshot"),
        ("Restore on a new host, with a copy of the encryption keys",
         "coracle snapshot restore cluster.snapshot --key-file cluster.keys"),
    ]),
    ("snapshot restore-volumes", &[
        ("Restore the volumes of a node with a new disk", "coracle snapshot restore-volumes /mnt/backup/cluster.snapshot"),
        ("Restore one PVC, also a deleted one", "coracle snapshot restore-volumes --pvc shop/uploads"),
    ]),
    ("upgrade", &[
        ("Upgrade all hosts", "coracle upgrade dist/coracle-*-linux-*.tar.gz"),
        ("Upgrade between 0:00 and 4:00 UTC", "coracle upgrade --window @daily dist/coracle-*-linux-arm64.tar.gz"),
        ("Show the progress", "coracle upgrade --status"),
        ("Upgrade the sites of a hub", "coracle upgrade --channel coracle:stable dist/*.tar.gz"),
    ]),
    ("certificate list", &[
        ("Show when the keys and certificates expire", "coracle certificate list"),
    ]),
    ("certificate rotate", &[
        ("Renew the certificates of all servers and nodes", "coracle certificate rotate"),
        ("Replace the CAs", "coracle certificate rotate --ca"),
        ("Stop trusting the old CAs, once all kubeconfigs have been replaced", "coracle certificate rotate --finish"),
    ]),
    ("alarm list", &[
        ("Find out why writes are rejected", "coracle alarm list"),
    ]),
    ("alarm disarm", &[
        ("Disarm the alarms after fixing their cause", "coracle alarm disarm"),
    ]),
    ("encryption status", &[
        ("Show the active key", "coracle encryption status"),
    ]),
    ("encryption rotate", &[
        ("Rotate the key, and wait until the old one is erased", "coracle encryption rotate"),
        ("Only start the rotation", "coracle encryption rotate --timeout 0"),
    ]),
    ("kubeconfig", &[
        ("Make the cluster the current context of kubectl", "coracle kubeconfig --merge"),
        ("As root, give a user access to the cluster on this host", "coracle kubeconfig --for-user alice"),
        ("Give a laptop access to one namespace", "coracle kubeconfig --user ana --namespace shop > kubeconfig"),
        ("End that access", "coracle kubeconfig --revoke ana"),
    ]),
    ("channel publish", &[
        ("Ship a directory of manifests to sites", "coracle channel publish manifests base:stable"),
    ]),
    ("channel promote", &[
        ("Give the sites of stable the version of canary", "coracle channel promote shop:canary stable"),
        ("Do that in three waves", "coracle channel promote shop:canary stable --waves 2,20% --soak 15m"),
    ]),
    ("channel rollback", &[
        ("Return to the previous version", "coracle channel rollback shop:stable"),
    ]),
    ("channel resume", &[
        ("Continue a halted rollout", "coracle channel resume shop:stable"),
    ]),
    ("channel history", &[
        ("List the latest versions", "coracle channel history shop:stable"),
    ]),
    ("channel status", &[
        ("Show how far the version has spread", "coracle channel status shop:stable"),
    ]),
    ("site follow", &[
        ("Make a site a canary", "coracle site follow shop:canary berlin"),
        ("Assign a channel by label", "coracle site follow shop:stable -l region=north"),
    ]),
    ("site unfollow", &[
        ("Remove an app from a site, and keep its data", "coracle site unfollow shop berlin --prune"),
    ]),
    ("site replace", &[
        ("Create the token for a site's new hardware", "coracle site replace berlin > hub-token"),
    ]),
    ("site offer", &[
        ("Let all sites call the hub's app collector", "coracle site offer collector --all"),
    ]),
    ("site withdraw", &[
        ("End that offer", "coracle site withdraw collector --all"),
    ]),
    ("site offers", &[
        ("List the offers of the namespace", "coracle site offers"),
    ]),
    ("site hold", &[
        ("Hold a site from the hub", "coracle site hold berlin"),
        ("Hold the site that this host belongs to", "coracle site hold --on-site"),
    ]),
    ("site resume", &[
        ("Let a site take its channels' versions again", "coracle site resume berlin"),
    ]),
    ("site kubeconfig", &[
        ("Write a kubeconfig for a site", "coracle site kubeconfig berlin > berlin.yaml"),
    ]),
    ("token create", &[
        ("Save a token with which nodes can join for 24 hours", "coracle token create --role agent > token"),
        ("Create one that never expires", "coracle token create --role agent --ttl 0 --description factory"),
        ("Create one for sites", "coracle token create --role site --channel shop:stable"),
    ]),
    ("token list", &[
        ("Show the tokens' IDs and when they expire", "coracle token list"),
    ]),
    ("token delete", &[
        ("Delete a token by the ID that `coracle token list` shows", "coracle token delete k3x9qa"),
    ]),
    ("runtime serve", &[
        ("Serve CRI without an agent", "coracle runtime serve --root rt --socket cri.sock --pod-cidr 127.64.0.0/18"),
    ]),
    ("image push", &[
        ("Push a component for the Pods of namespace default", "coracle image push app.wasm default/app:v1"),
        ("Add a single-page app's files", "coracle image push api.wasm default/app:v1 --assets dist --fallback index.html"),
    ]),
    ("image import", &[
        ("Import a component as app:v1", "coracle image import app.wasm --name app:v1"),
        ("Import an image from Docker", "docker save shop:v1 | coracle image import -"),
    ]),
    ("image inspect", &[
        ("Check that this host provides a component's imports", "coracle image inspect app.wasm"),
    ]),
    ("image list", &[
        ("List the images on this host's node", "coracle image list"),
        ("List those in the cluster registry", "coracle image list --cluster"),
    ]),
    ("image rm", &[
        ("Remove an image from this host's node", "coracle image rm app:v1"),
    ]),
    ("uninstall", &[
        ("Print what would be removed", "coracle uninstall --dry-run"),
        ("Also delete volumes and databases, without confirmation", "coracle uninstall --delete-data --yes"),
    ]),
    ("version", &[
        ("Print the version as JSON", "coracle version -o json"),
    ]),
    ("completion", &[
        ("Install completions for Bash", "coracle completion bash > /etc/bash_completion.d/coracle"),
    ]),
];
