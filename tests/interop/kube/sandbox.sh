#!/usr/bin/env bash
# The first process in the namespaces of sandbox.py. Prepares their mounts and network, and runs its arguments.
set -euo pipefail

if (($$ != 1)); then
    echo 'this script runs only in new namespaces; start it with tests/interop/helm.py' >&2
    exit 2
fi

hostname machine
mkdir lib log sysctl
mount -t tmpfs tmpfs /run
mount --bind lib /var/lib
mount --bind log /var/log
mount -t sysfs -o ro sysfs /sys

# The root of each new mount is the sandbox's own cgroup.
if [[ -n $HIERARCHIES ]]; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for controllers in $HIERARCHIES; do
        mkdir "/sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done
else
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    # Only an empty cgroup can pass on its controllers.
    mkdir /sys/fs/cgroup/init
    echo 1 >/sys/fs/cgroup/init/cgroup.procs
    for controller in $(</sys/fs/cgroup/cgroup.controllers); do
        echo "+$controller" >/sys/fs/cgroup/cgroup.subtree_control
    done
fi

# Only the network's settings belong to the sandbox. Plain files show the kubelet the values that it insists on.
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p sysctl)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

# The pods and the Services are on this bridge. Without a fixed address, it would take that of a pod.
ip link set lo up
ip link add cni0 address 02:00:00:00:00:01 type bridge
ip address add 10.88.0.1/24 dev cni0
ip link set cni0 up
ip route add 10.96.0.0/24 dev cni0

# This shell stays, to reap the processes that lose their parent.
"$@"
exit
