#!/bin/sh
# Installs a release on one node after the other, and stops at the first error.
# Run it where raftkit node init ran, with a wheel that is not in dist.
set -eu
: "${2:?usage: sh deploy.sh WHEEL ID=HOST...}"
wheel=$(basename "$1")
drop_other_releases="find dist -name '${wheel%%-*}-*.whl' ! -name '$wheel' -delete"

# A new node gets the wheels of this dist, and install.sh takes those of its machine's.
cp "$1" dist/
sh -c "$drop_other_releases"
shift

for node; do
    id=${node%=*}
    host=root@${node#*=}
    until raftkit health --can-stop "$id"; do
        [ $? != 3 ] || exit 3 # no member has this id
        sleep 1
    done
    scp "dist/$wheel" "$host:"
    # The umask lets the user raftkit read the installed files.
    ssh "$host" "umask 022 && /opt/raftkit/bin/pip install -q ./$wheel"
    ssh "$host" "mv $wheel /var/lib/raftkit/dist/ && cd /var/lib/raftkit && $drop_other_releases"
    ssh "$host" systemctl restart raftkit
    echo "$id has restarted"
done
