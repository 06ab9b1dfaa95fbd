# Options of the units coracle@up, coracle@server and coracle@agent. The keys are the long flags in coracle-up(1).
# `coracle config show` prints the effective values. Reload the unit after a change.

data-dir: /var/lib/coracle/data

# The address of the API. It defaults to port 6443 of this host.
#listen: 10.0.0.1:6443

# To join an existing cluster, create a token with `coracle token create` on one of its servers.
#join: https://10.0.0.1:6443
#token-file: /etc/coracle/token
