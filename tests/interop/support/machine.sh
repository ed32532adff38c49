#!/usr/bin/env bash
# Builds a root file system in memory at ROOT, and boots systemd in it. machine.py runs this script as the first process
# of new namespaces. Only /usr and dpkg's database come from the host, as overlays that keep all changes in memory.
set -euo pipefail
if (($# != 2 || $$ != 1)); then
    echo "usage, as process 1 of new namespaces: $0 ROOT SHARED_DIRECTORY" >&2
    exit 2
fi
root=$1 shared=$2
units=/usr/lib/systemd

umask 022
mount -t tmpfs -o mode=755 tmpfs "$root"
cd "$root"
mkdir -p dev etc/systemd/{system,system-generators} host mnt/shared proc root run srv sys var/{lib,log}
mkdir -m 1777 tmp var/tmp
for directory in usr var/lib/dpkg; do
    changes=$root/mnt/changes/$directory
    mkdir -p "$directory" "$changes"/{upper,work}
    mount -t overlay -o "lowerdir=/$directory,upperdir=$changes/upper,workdir=$changes/work" overlay "$directory"
done
for directory in bin lib lib64 sbin; do
    ln -s "usr/$directory" "$directory"
done
mount -t tmpfs -o mode=755 tmpfs usr/local
mkdir usr/local/bin
mount -o bind,ro "$shared" mnt/shared
# A container image has this file to keep packages from starting and stopping services.
rm -f usr/sbin/policy-rc.d
# These overrides name users and groups of the host.
rm -f var/lib/dpkg/statoverride

cp /etc/{login.defs,nsswitch.conf,os-release,resolv.conf} etc
printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:65534:65534::/:/bin/false >etc/passwd
printf '%s\n' root:x:0: nogroup:x:65534: >etc/group
echo '127.0.0.1 localhost' >etc/hosts
touch etc/{fstab,machine-id}
printf '[Journal]\nReadKMsg=no\nAudit=\n' >etc/systemd/journald.conf

# The usual units of a boot would configure the kernel, which is the host's.
for unit in "$units"/system/{sysinit,sockets,timers}.target.wants/* systemd-remount-fs.service; do
    [[ $unit == *journald.s* ]] || ln -sf /dev/null "etc/systemd/system/${unit##*/}"
done
for generator in "$units"/system-generators/*; do
    [[ $generator == *fstab* ]] || ln -s /dev/null "etc/systemd/system-generators/${generator##*/}"
done

mount -t proc proc proc
mount -o bind,ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/{full,null,random,tty,urandom,zero} dev
mkdir dev/{pts,shm}
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx

pivot_root . host
umount --lazy /host
mount --make-rshared /
exec setpriv --bounding-set=-audit_control,-sys_boot,-sys_module,-sys_rawio,-sys_time,-syslog \
    env -i container=other "$units/systemd" --unit=basic.target
