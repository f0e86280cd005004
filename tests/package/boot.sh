#!/bin/sh
# boot.sh DIRECTORY HOST_NAME: as process 1 of new namespaces, builds a root file system in memory and runs systemd in it.
# /usr, /etc and dpkg's database are overlays of this machine's, so nothing is written to them.
set -eu
umask 022
mount -t tmpfs -o mode=755 machine "$1"
cd "$1"
echo "$2" >/proc/sys/kernel/hostname

for directory in usr etc var/lib/dpkg; do
    mkdir -p "$directory" ".overlay/$directory/upper" ".overlay/$directory/work"
    mount -t overlay -o "lowerdir=/$directory,upperdir=.overlay/$directory/upper,workdir=.overlay/$directory/work" \
        overlay "$directory"
done
for link in /bin /sbin /lib /lib64; do
    if [ -L "$link" ]; then cp -P "$link" .; fi
done
mkdir -p dev proc sys run srv root var/log var/cache
mkdir -m 1777 tmp var/tmp
ln -s /run var/run

mount -t tmpfs -o mode=755 dev dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
for device in null:3 zero:5 full:7 random:8 urandom:9; do
    mknod -m 666 "dev/${device%:*}" c 1 "${device#*:}"
done
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

# Only the journal and D-Bus start: none of this machine's services, and nothing that configures the kernel.
rm -rf etc/systemd/system etc/systemd/system.conf.d etc/systemd/system-generators usr/lib/systemd/system-generators \
    usr/local/lib/systemd usr/lib/systemd/system/*.wants etc/fstab etc/dpkg/dpkg.cfg.d/*
mkdir etc/systemd/system
printf '[Unit]\nWants=systemd-journald.service dbus.socket basic.target\n' >etc/systemd/system/test.target
ln -s /dev/null etc/systemd/system/systemd-journald-audit.socket
printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\n' >etc/systemd/journald.conf
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
echo "$2" >etc/hostname

mkdir .host
pivot_root . .host
umount --lazy /.host
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog,-audit_control,-audit_read \
    env -i container=holdfast-test /lib/systemd/systemd --unit=test.target
